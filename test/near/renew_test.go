package near

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const fleetSize = 8

// A fleet is a cluster whose nodes all have copies of one key of each grantor.
type fleet struct {
	fixture
	keys       []string // by the index of their primary
	aggregator int
}

func newFleet(t *testing.T) *fleet {
	c := peercachetest.NewCluster(t, fleetSize)
	f := &fleet{Cluster: c, t: t, caches: clustertest.NewCaches(t, c, options{})}
	clustertest.WaitGracePeriod(c)
	for i := range fleetSize {
		f.keys = append(f.keys, clustertest.KeyOf(c, i, (i+1)%fleetSize))
		f.set(i, f.keys[i], "old")
		clustertest.RequireAll(t, f.keys[i], "old", f.caches...)
		if f.incarnation(i) < f.incarnation(f.aggregator) {
			f.aggregator = i
		}
	}
	return f
}

// after returns the index of a node, counting from the aggregator.
func (f *fleet) after(n int) int { return (f.aggregator + n) % fleetSize }

// poll reads one key on a node for the given time.
func (f *fleet) poll(i int, key string, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		require.Equal(f.t, peercache.SourceNear, f.read(i, key, "old"))
	}
}

func TestAggregatorRenewsUnreadCopies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFleet(t)
		reader := f.after(1)
		f.poll(reader, f.keys[f.after(2)], 2*time.Second)
		require.LessOrEqual(t, f.caches[reader].Stats().LeaseRenewals, int64(17))
		for n := 3; n < fleetSize; n++ {
			require.Equal(t, peercache.SourceNear, f.read(reader, f.keys[f.after(n)], "old"))
		}
	})
}

func TestAggregatorFails(t *testing.T) {
	long.Medium(t)
	for name, fail := range map[string]func(*fleet, int){
		"killed": (*fleet).Kill, "paused": (*fleet).Pause, "cut off": (*fleet).isolate,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFleet(t)
				reader := f.after(1)
				key := f.keys[f.after(2)]
				f.poll(reader, key, time.Second)
				fail(f, f.aggregator)
				f.poll(reader, key, 4*time.Second)
				require.Zero(t, f.set(f.after(2), key, "new"))
				f.read(reader, key, "new")
			})
		})
	}
}

func TestSilentHolderSoonStopsDelayingWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFleet(t)
		f.poll(f.after(1), f.keys[f.after(2)], time.Second)
		silent := f.after(6)
		key := f.keys[f.after(3)]
		f.Pause(silent)
		f.poll(f.after(1), f.keys[f.after(2)], 2*lease.Duration-50*time.Millisecond)
		require.Zero(t, f.set(f.after(3), key, "new"))
		f.Resume(silent)
		f.read(silent, key, "new")
	})
}

func TestJoinKeepsCopiesOfOtherShards(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		keys := f.newKeys(40)
		for _, key := range keys {
			f.set(grantor, key, "old")
		}
		f.hold("old", keys...)
		f.Start(4)
		f.WaitAgree()
		clustertest.WaitGracePeriod(f.Cluster)
		kept := slices.DeleteFunc(keys, func(key string) bool {
			return clustertest.OwnersOf(f.Cluster, key)[0] != grantor
		})
		f.read(holder, kept[0], "old") // Renew the lease.
		for _, key := range kept {
			require.Equal(t, peercache.SourceNear, f.read(holder, key, "old"))
		}
	})
}

// The holder must not wait for the old grantor, which may learn of the view much later.
func TestHolderDropsCopiesOfMovedShards(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		node := f.internals(holder)
		before := node.Local.View.Load()
		members := slices.Clone(before.Members)
		for i := range members {
			if members[i].Incarnation == f.incarnation(bystander) {
				members[i].Weight *= 10_000
			}
		}
		node.NearLeases.SetView(before, cluster.Next(members, before, time.Now(), time.Second))
		require.NotEqual(t, peercache.SourceNear, f.read(holder, f.key, "old"))
	})
}
