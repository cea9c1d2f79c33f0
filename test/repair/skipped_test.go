package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// A transfer to a full member skips the loaded values that the member would only evict.

// readOften reads rows four times on each of the given members.
func (c *serviceCluster) readOften(keys []string, members ...int) {
	for _, member := range slices.Repeat(members, 4) {
		c.getRows(member, keys)
	}
}

// newLoadingCaches creates another cache with a loader on all members.
func (c *serviceCluster) newLoadingCaches(name string, o peercache.Options[string]) []*peercache.Cache[string] {
	var caches []*peercache.Cache[string]
	for _, n := range c.Nodes {
		cache, err := peercache.New(n, name, o)
		require.NoError(c.t, err)
		caches = append(caches, cache)
	}
	return caches
}

// Six full members shrink to two. Both the frequently read rows and the values of a cache
// within its MinBytes must arrive, although nobody reads that cache.
func TestScaleDownKeepsFrequentlyReadAndReservedValues(t *testing.T) {
	long.Bulk(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const members, maxBytes = 6, 4 << 20
		c := newServiceCluster(t, members, 0, withMaxBytes(maxBytes))
		reserved := c.newLoadingCaches("reserved", peercache.Options[string]{Load: c.options.Load, MinBytes: 1 << 20})
		reservedKeys := rowKeys(0, 150)
		require.NoError(t, clustertest.Err(reserved[0].GetMany(t.Context(), reservedKeys)))
		capacity := rowsIn(members * maxBytes)
		c.getRows(2, rowKeys(0, capacity*5/4))
		c.changeRows(2, rowKeys(capacity, capacity*5/4))
		hot := rowKeys(2*capacity, 2*capacity+800)
		c.readOften(hot, clustertest.UpTo(members)...)
		c.requireEvictions()
		// toMove returns the rows that are cached, but only on leaving members.
		toMove := func(keys []string) []string {
			return slices.DeleteFunc(keys, func(key string) bool {
				isCached := c.countWithCopies("things", []string{key}, 1) == 1
				return !isCached || slices.Min(clustertest.OwnersOf(c.Cluster, key)) < 2
			})
		}
		hot = toMove(hot)
		cold := toMove(rowKeys(0, capacity*5/4))
		require.Equal(t, len(reservedKeys), c.countWithCopies("reserved", reservedKeys, 2))

		before := c.Nodes[0].Stats().SyncBytes
		c.scaleDown(2)
		received := c.Nodes[0].Stats().SyncBytes - before
		hotKept := float64(c.countWithCopies("things", hot, 1)) / float64(len(hot))
		coldKept := float64(c.countWithCopies("things", cold, 1)) / float64(len(cold))
		t.Logf("kept %.0f%% of the frequently read rows and %.0f%% of the others", 100*hotKept, 100*coldKept)
		require.Equal(t, len(reservedKeys), c.countWithCopies("reserved", reservedKeys, 2))
		require.Greater(t, hotKept, 0.7, "the share is about 0.85, or 0.58 if the sources ignore reads")
		require.Greater(t, hotKept, 2*coldKept)
		require.Less(t, received, int64(2*maxBytes), "no values were skipped")
		c.requireNoFetchesAtRest()
	})
}

// smallBytes is the MaxBytes of the small member of an unequal pair.
const smallBytes = 2 << 20

// newUnequalPair starts two members. Member 0 is full of rows, and member 1 never evicts.
func newUnequalPair(t *testing.T) *serviceCluster {
	c := newServiceCluster(t, 2, 0, func(i int, cfg *peercache.Config) {
		cfg.MaxBytes = 64 << 20
		if i == 0 {
			cfg.MaxBytes = smallBytes
			cfg.MaxValueBytes = 2 * defaultRowBytes
		}
	})
	c.getRows(1, rowKeys(0, 3*rowsIn(smallBytes)))
	c.requireEvictions()
	return c
}

// readOtherRowsOften gives member 1 more frequently read rows than member 0 can store.
func (c *serviceCluster) readOtherRowsOften() {
	keys := rowKeys(10_000, 10_000+4*rowsIn(smallBytes))
	c.getRows(1, keys)
	// Read from the store, because the near cache would absorb calls of Get.
	source := clustertest.InternalsOf(c.Nodes[1])
	for _, key := range slices.Repeat(keys, 3) {
		source.Store.Lookup(source.Namespace("things"), key, false)
	}
}

// Member 0 misses the Delete of rows that it stores. The reloaded values have replaced the
// tombstones, so only these values can tell member 0 that its rows are outdated.
func TestSkippedValueRemovesDeletedRow(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newUnequalPair(t)
		// Reads keep member 0 from evicting the old rows during the transfer.
		changed := slices.DeleteFunc(rowKeys(0, 3*rowsIn(smallBytes)), func(key string) bool {
			return !c.stores(0, "things", key) || clustertest.OwnersOf(c.Cluster, key)[0] != 0
		})[:30]
		c.readOften(changed, 0, 1)
		clustertest.PauseUntilRemoved(c.Cluster)
		c.changeRows(1, changed)
		c.readOtherRowsOften()
		c.Resume(0)
		c.WaitAgree()
		c.requireNoFetchesAtRest()

		skipped := len(changed) - c.countWithCopies("things", changed, 2)
		stale := 0
		for _, key := range changed {
			for _, cache := range c.caches {
				value, err := cache.Get(t.Context(), key)
				require.NoError(t, err)
				if value != c.row(key) {
					stale++
				}
			}
		}
		require.Zero(t, stale, "reads of deleted rows")
		require.NotZero(t, skipped, "the reloaded values were sent")
	})
}

// skipOnPrimary loads keys into the cache "rare" while member 0 is declared dead. It returns
// keys whose primary is member 0, and whose values only member 1 has after member 0's return.
// Member 0 has evicted nothing from that cache.
func skipOnPrimary(c *serviceCluster, rare []*peercache.Cache[string]) (skipped []string) {
	keys := rowKeys(0, 100)
	clustertest.PauseUntilRemoved(c.Cluster)
	require.NoError(c.t, clustertest.Err(rare[1].GetMany(c.t.Context(), keys)))
	// This value arrives first, and takes the cache beyond its reserve on member 0.
	require.NoError(c.t, rare[1].Set(c.t.Context(), "written", "value"))
	// These rows use up the budget. They exceed the MaxValueBytes of member 0, and so evict nothing.
	c.rowBytes = 3 * defaultRowBytes
	c.readOtherRowsOften()
	c.rowBytes = defaultRowBytes
	c.Resume(0)
	c.WaitAgree()
	time.Sleep(5 * time.Second)
	for _, key := range keys {
		isPrimary := c.Nodes[0].Owners("rare", key)[0].Name == c.Nodes[0].Self().Name
		if isPrimary && !c.stores(0, "rare", key) && c.stores(1, "rare", key) {
			skipped = append(skipped, key)
		}
	}
	require.NotEmpty(c.t, skipped)
	require.Zero(c.t, rare[0].Stats().Evictions, "the values were evicted instead of skipped")
	return skipped
}

func TestWritesFindValueThatThePrimaryHasSkipped(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newUnequalPair(t)
		rare := c.newLoadingCaches("rare", peercache.Options[string]{Load: c.options.Load, MinBytes: 1})
		keys := skipOnPrimary(c, rare)

		require.NoError(t, rare[0].Touch(t.Context(), keys[0], time.Hour))
		touched, found, err := rare[0].LookupEntry(t.Context(), keys[0])
		require.NoError(t, err)
		require.True(t, found && touched.Value == c.row(keys[0]))

		onReplica, found, err := rare[1].LookupEntry(t.Context(), keys[1])
		require.NoError(t, err)
		require.True(t, found)
		require.NoError(t, rare[1].Set(t.Context(), keys[1], "new", peercache.IfVersion(onReplica.Version)))

		require.ErrorIs(t, rare[0].Touch(t.Context(), "never loaded", time.Hour), peercache.ErrNotFound)
	})
}

// Once the loader has reported that a key is absent, the replica's value is no fallback.
func TestValueThatThePrimaryHasSkippedIsNoFallbackForAbsentKey(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newUnequalPair(t)
		var loadErr atomic.Pointer[error]
		rare := c.newLoadingCaches("rare", peercache.Options[string]{
			MinBytes: 1, TTL: time.Minute, StaleIfError: time.Hour,
			Load: func(_ context.Context, key string) (string, error) {
				if err := loadErr.Load(); err != nil {
					return "", *err
				}
				return c.row(key), nil
			},
		})
		keys := skipOnPrimary(c, rare)
		absent := keys[0]
		present := keys[1]
		time.Sleep(time.Minute)
		loadErr.Store(&peercache.ErrNotFound)
		require.ErrorIs(t, clustertest.Err(rare[0].Get(t.Context(), absent)), peercache.ErrNotFound)
		time.Sleep(time.Second)

		errDown := errors.New("the database is down")
		loadErr.Store(&errDown)
		c.Kill(0)
		c.WaitAgree()
		require.NoError(t, clustertest.Err(rare[1].Get(t.Context(), present)), "the replica has no fallbacks")
		require.Error(t, clustertest.Err(rare[1].Get(t.Context(), absent)))
	})
}

// A clusterShape describes the members of a cluster. A member that replaces another in a
// deploy has the same size.
type clusterShape struct {
	name    string
	copies  int
	weights []int // the MaxBytes of each member is its weight times 4 MiB
}

var clusterShapes = []clusterShape{
	{"two copies", 2, []int{2, 2, 2, 2, 2}},
	{"three copies", 3, []int{2, 2, 2, 2, 2}},
	{"unequal members", 2, []int{1, 3, 1, 3, 2}},
}

// start starts the cluster, and returns the number of rows that fill all its stores.
func (s clusterShape) start(t *testing.T) (c *serviceCluster, capacity int) {
	for _, weight := range s.weights {
		capacity += rowsIn(weight * 4 << 20)
	}
	return newServiceCluster(t, len(s.weights), 0, func(i int, cfg *peercache.Config) {
		cfg.ReplicationFactor = s.copies
		cfg.Weight = s.weights[i%len(s.weights)]
		cfg.MaxBytes = int64(cfg.Weight) * 4 << 20
	}), capacity
}

// membershipChanges lists the events after which no value that fits may be missing.
var membershipChanges = map[string]func(*serviceCluster){
	"deploy": func(c *serviceCluster) {
		for old := range len(c.Nodes) {
			c.add()
			c.Shutdown(old)
			c.WaitAgree()
		}
	},
	"join": (*serviceCluster).add,
	"leave": func(c *serviceCluster) {
		c.Shutdown(0)
		c.WaitAgree()
	},
	"crash": func(c *serviceCluster) {
		c.Kill(0)
		c.WaitAgree()
	},
}

// forEachShape runs a test for each cluster shape and each of the named membership changes.
// Only the first shape and change are a medium test.
func forEachShape(t *testing.T, changes []string, test func(t *testing.T, s clusterShape, change string)) {
	long.Bulk(t)
	for i, s := range clusterShapes {
		for j, change := range changes {
			t.Run(fmt.Sprint(s.name, "/", change), func(t *testing.T) {
				if i > 0 || j > 0 {
					long.Test(t)
				}
				clustertest.Bubble(t, func(t *testing.T) { test(t, s, change) })
			})
		}
	}
}

// The rows have been loaded after a Delete, so an evicted or skipped copy raises a GC watermark.
func TestChangedRowsThatFitOnceAreKept(t *testing.T) {
	forEachShape(t, []string{"deploy", "join", "leave"}, func(t *testing.T, s clusterShape, change string) {
		c, capacity := s.start(t)
		// The rows take three quarters of the memory that remains.
		if change == "leave" {
			capacity -= rowsIn(s.weights[0] * 4 << 20)
		}
		keys := rowKeys(0, capacity*3/4)
		c.changeRows(0, keys)
		c.requireEvictions()
		require.Equal(t, len(keys), c.countWithCopies("things", keys, 1))

		membershipChanges[change](c)
		c.requireNoFetchesAtRest()
		lost := c.readAll(len(keys))
		t.Logf("%d of %d rows are lost (%.1f%%)", lost, len(keys), 100*float64(lost)/float64(len(keys)))
		require.LessOrEqual(t, lost, len(keys)*2/100)
	})
}

// With many changed rows in a shard, the watermarks of single keys merge into a watermark for
// the whole shard, which also rejects the older values of other keys.
func TestDeployKeepsManySmallChangedRows(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c, capacity := clusterShapes[0].start(t)
		c.rowBytes = 400
		keys := rowKeys(0, 5*capacity)
		for batch := range slices.Chunk(keys, 1000) {
			c.changeRows(0, batch)
		}
		c.requireEvictions()
		require.Equal(t, len(keys), c.countWithCopies("things", keys, 1))

		membershipChanges["deploy"](c)
		c.requireNoFetchesAtRest()
		lost := len(keys) - c.countWithCopies("things", keys, 1)
		t.Logf("%d of %d rows are lost", lost, len(keys))
		require.LessOrEqual(t, lost, len(keys)*2/100)
	})
}

func TestRowsThatFitKeepAllCopies(t *testing.T) {
	forEachShape(t, []string{"deploy", "join", "leave", "crash"}, func(t *testing.T, s clusterShape, change string) {
		c, capacity := s.start(t)
		percent := 75 // of the memory that remains; the shares of the members vary
		switch change {
		case "deploy":
			percent = 50 // The members also need room for their orphaned shards.
		case "leave", "crash":
			capacity -= rowsIn(s.weights[0] * 4 << 20)
		}
		keys := rowKeys(0, capacity*percent/100/s.copies)
		c.getRows(0, keys)
		c.changeRows(0, keys[:len(keys)/2])
		require.Equal(t, len(keys), c.countWithCopies("things", keys, s.copies))

		membershipChanges[change](c)
		c.requireNoFetchesAtRest()
		require.Equal(t, len(keys), c.countWithCopies("things", keys, s.copies))
	})
}

func TestFullMembersKeepTheirRows(t *testing.T) {
	forEachShape(t, []string{"deploy", "join", "leave", "crash"}, func(t *testing.T, s clusterShape, change string) {
		c, capacity := s.start(t)
		c.writeSessions(0, 500)
		keys := rowKeys(0, capacity*3/2)
		c.getRows(0, keys)
		before := c.countWithCopies("things", keys, 1)

		membershipChanges[change](c)
		c.requireNoFetchesAtRest()
		kept := float64(c.countWithCopies("things", keys, 1)) / float64(before)
		t.Logf("%.1f%% of %d rows are kept", 100*kept, before)
		// The bounds are about two points below the shares that remain if transfers skip nothing.
		remainingMemory := 1 - float64(rowsIn(s.weights[0]*4<<20))/float64(capacity)
		minKept := map[string]float64{"deploy": 0.945, "join": 0.98}[change]
		if change == "deploy" && ring.Shards < 4096 {
			// The build tag fewshards needs a wider margin, because its larger shards make the
			// share depend more on the placement. If transfers skip nothing, the share is 94.4%
			// on average, with a standard deviation of 0.9 points.
			minKept = 0.90
		}
		require.GreaterOrEqual(t, kept, cmp.Or(minKept, remainingMemory-0.025))
		require.Equal(t, len(c.sessions), c.countWithCopies("sessions", c.sessionKeys(), s.copies))
	})
}

// Whether values are skipped depends on the memory of the receiver, not of the source.
func TestLargeMemberGetsAllRowsOfFullMembers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const members, maxBytes = 3, 2 << 20
		c := newServiceCluster(t, members, 0, func(i int, cfg *peercache.Config) {
			cfg.MaxBytes = maxBytes
			if i == members {
				cfg.MaxBytes = 2 * members * maxBytes
			}
		})
		keys := rowKeys(0, rowsIn(members*maxBytes)*3/2)
		c.getRows(0, keys)
		c.requireEvictions()
		before := c.countWithCopies("things", keys, 1)

		c.add()
		require.Zero(t, c.startLeaving(0, members)(time.Minute))
		c.WaitAgree()
		require.GreaterOrEqual(t, c.countWithCopies("things", keys, 1), before*98/100)
	})
}
