package repair

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// An outage makes member 0 unavailable and later restores it.
type outage struct {
	name       string
	begin, end func(*peercachetest.Cluster)
	every      time.Duration // value for Config.SnapshotEvery
}

func startAndJoin(c *peercachetest.Cluster) { c.Start(0) }

var outages = []outage{
	{
		name:  "pause",
		begin: func(c *peercachetest.Cluster) { c.Pause(0) },
		end:   func(c *peercachetest.Cluster) { c.Resume(0) },
	},
	{name: "deploy", begin: func(c *peercachetest.Cluster) { c.Shutdown(0) }, end: startAndJoin},
	{name: "crash", begin: func(c *peercachetest.Cluster) { c.Kill(0) }, end: startAndJoin, every: 10 * time.Second},
	{
		name:  "partition",
		begin: func(c *peercachetest.Cluster) { c.Network.Partition(c.Hosts(0), c.Hosts(1, 2)) },
		end:   func(c *peercachetest.Cluster) { c.Network.HealAll() },
	},
	{
		name:  "restart of all, the absent member first",
		begin: func(c *peercachetest.Cluster) { c.Shutdown(0) },
		end: func(c *peercachetest.Cluster) {
			c.Shutdown(1)
			c.Shutdown(2)
			for i := range 3 {
				c.Start(i)
			}
		},
	},
}

// TestIdleTTLSurvivesAnOutage checks that an owner that was offline does not
// expire entries that were read on other members in the meantime. The owner
// returns either before or after its own copies have expired.
func TestIdleTTLSurvivesAnOutage(t *testing.T) {
	long.Scale(t)
	for _, o := range outages {
		for _, back := range []time.Duration{41 * time.Second, 70 * time.Second} {
			t.Run(fmt.Sprint(o.name, " until ", back), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) { testIdleTTLSurvives(t, o, back) })
			})
		}
	}
}

func testIdleTTLSurvives(t *testing.T, o outage, back time.Duration) {
	ctx := t.Context()
	var expired atomic.Int64
	_, dirs := clustertest.SnapshotDirs(t, o.every)
	c := peercachetest.NewCluster(t, 3, dirs, func(_ int, cfg *peercache.Config) {
		cfg.Events = &peercache.Events{Key: peercache.KeyEvents{Expired: func(e peercache.KeyEvent) {
			if e.Key != "unread" {
				expired.Add(1)
			}
		}}}
	})
	open := func(i int) *peercache.Cache[string] {
		if cache, err := peercache.LookupCache[string](c.Nodes[i], "things"); err == nil {
			return cache
		}
		return clustertest.NewCache(t, c.Nodes[i], peercache.Options[string]{IdleTTL: time.Minute})
	}
	values := clustertest.NumberedValues(300)
	requireAllReadable := func(i int) {
		t.Helper()
		for key := range values {
			_, err := open(i).Get(ctx, key)
			require.NoError(t, err, "key %s on member %d", key, i)
		}
	}
	require.NoError(t, open(1).SetMany(ctx, values))
	require.NoError(t, open(1).Set(ctx, "unread", "v"))
	start := time.Now()
	sleepUntil := func(d time.Duration) { time.Sleep(time.Until(start.Add(d))) }

	sleepUntil(36 * time.Second)
	o.begin(c)
	sleepUntil(40 * time.Second)
	requireAllReadable(1)
	sleepUntil(back)
	o.end(c)
	sleepUntil(85 * time.Second)
	for i := range 3 {
		requireAllReadable(i)
	}
	// A partitioned member cannot know about the reads, so it does report its
	// copies as expired.
	if o.name != "partition" {
		require.Zero(t, expired.Load())
	}
	clustertest.RequireOwnersAgree(t, c)
	_, err := open(0).Get(ctx, "unread")
	require.ErrorIs(t, err, peercache.ErrNotFound)

	sleepUntil(150 * time.Second)
	count, err := open(0).Len(ctx)
	require.NoError(t, err)
	require.Zero(t, count, "entries that are no longer read must still expire")
}

// TestShutdownFlushesIdleTTLRenewals checks that a leaving member sends its
// pending IdleTTL renewals to the other owners.
func TestShutdownFlushesIdleTTLRenewals(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: time.Minute})
		require.NoError(t, all[0].Set(t.Context(), "k", "v"))
		time.Sleep(40 * time.Second)
		clustertest.RequireAll(t, "k", "v", all[0])
		c.Shutdown(0)
		time.Sleep(40 * time.Second)
		clustertest.RequireAll(t, "k", "v", all[1])
	})
}

// TestRenewalsCauseNoRepair checks that IdleTTL renewals that reach all
// replicas do not trigger anti-entropy transfers.
func TestRenewalsCauseNoRepair(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: 4 * time.Second})
		values := clustertest.NumberedValues(100)
		require.NoError(t, all[0].SetMany(t.Context(), values))
		c.Network.DelayAll(5 * time.Millisecond)
		for round := range 50 {
			time.Sleep(300 * time.Millisecond)
			for key := range values {
				clustertest.RequireAll(t, key, "v", all[round%3])
			}
		}
		for _, n := range c.Nodes {
			require.Zero(t, n.Stats().SyncBytes)
		}
	})
}

// A read repair must not take an owner's expired copy as proof that the key is gone.
func TestReadRepairKeepsEntryThatExpiredOnOneOwner(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: time.Second})
		require.NoError(t, caches[0].Set(t.Context(), "session", "v"))
		owner := clustertest.InternalsOf(c.Nodes[0])
		ns := owner.Store.LookupNamespace([]byte(caches[0].Name()))
		e, _ := owner.Store.Peek(ns, "session")
		e.Expires += time.Second // The other owner misses this extension.
		owner.Store.Extend(ns, "session", &e)
		time.Sleep(1200 * time.Millisecond)
		allResponded, mustWait := owner.Shards.CopyFromCoOwners(t.Context(), ns, "session", false)
		require.True(t, allResponded)
		require.False(t, mustWait)
		clustertest.RequireAll(t, "session", "v", caches[0])
	})
}

// An owner that has missed the reads of an entry removes its expired copy. The other
// owner's live copy must survive, even if neither owner has all writes of the shard.
func TestEntryInUseSurvivesPurgeOnOneOwner(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: 10 * time.Second})
		require.NoError(t, caches[0].SetMany(ctx, map[string]string{"session": "v", "replaced": "v"}))
		c.Network.Partition(c.Hosts(0), c.Hosts(1))
		time.Sleep(5 * time.Second)
		require.NoError(t, caches[0].Set(ctx, "replaced", "new"))
		for range 12 {
			time.Sleep(time.Second)
			clustertest.RequireAll(t, "session", "v", caches[1])
			clustertest.RequireAll(t, "replaced", "v", caches[1])
		}
		st := clustertest.InternalsOf(c.Nodes[0]).Store
		for _, key := range []string{"session", "replaced"} {
			shard := int(st.LookupNamespace([]byte(caches[0].Name())).Key(key).Shard)
			st.Purge(shard, nil)      // as for a transfer to a member that lacks the entry
			st.Vectors.NextSeq(shard) // as for a write of another key
		}
		c.Network.HealAll()
		time.Sleep(5 * time.Second)
		clustertest.RequireOwnersAgree(t, c)
		clustertest.RequireAll(t, "session", "v", caches...)
		for _, cache := range caches {
			require.ErrorIs(t, clustertest.Err(cache.Get(ctx, "replaced")), peercache.ErrNotFound)
		}
	})
}

// A copy with an idle TTL must not return after a read repair has dropped the entry.
func TestDroppedEntryWithIdleTTLStaysDropped(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := peercachetest.NewCluster(t, 1).Nodes[0]
		cache := clustertest.NewCache(t, n, peercache.Options[string]{IdleTTL: time.Minute})
		require.NoError(t, cache.Set(t.Context(), "k", "v"))
		st := clustertest.InternalsOf(n).Store
		ns := st.LookupNamespace([]byte(cache.Name()))
		e, _ := st.Peek(ns, "k")
		st.DropAtOrBelow(ns, "k", e.Order.Write.Successor())
		_, applied, err := st.Apply(ns, "k", e, store.FromPeer)
		require.NoError(t, err)
		require.False(t, applied)
	})
}
