package repair

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestBackgroundRequests counts the requests of one member among twelve.
func TestBackgroundRequests(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 12, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})[0]
		clustertest.WaitGracePeriod(c)
		n := clustertest.InternalsOf(c.Nodes[0])
		keys := clustertest.KeysOf(c, 40, 0)
		hash := func(key string) uint64 { return ring.Hash(n.Namespace("things").Keyspace, key) }
		frames := func() (count int64) {
			for _, m := range n.Peers.Members() {
				if conn := n.Peers.Find(m.Incarnation).Calls.Live.Load(); conn != nil {
					count += conn.Stats().FramesOut
				}
			}
			return count
		}
		perCall := func(call func(key string)) float64 {
			before := frames()
			for _, key := range keys {
				call(key)
				time.Sleep(250 * time.Millisecond)
			}
			return float64(frames()-before) / float64(len(keys))
		}
		limit := perCall(func(string) {}) + 2.8
		require.Less(t, perCall(func(key string) {
			clustertest.RequireAll(t, key, "value of "+key, cache)
		}), limit, "loads")
		require.Less(t, perCall(func(key string) {
			require.NoError(t, cache.Set(t.Context(), key, "v"))
		}), limit, "writes")
		require.Less(t, perCall(func(key string) {
			n.Shards.RecordRenewal(ring.ShardOfHash(hash(key)), "things", []byte(key))
		}), limit, "renewals")
		require.Less(t, perCall(func(string) {
			for _, key := range keys {
				n.Shards.Accesses.Record(hash(key))
			}
		}), limit, "access reports")
	})
}

// TestSkippedComparisons gives a sequence number to some of three owners, and checks
// that it reaches the last owner. Most cases end before a sweep is due.
func TestSkippedComparisons(t *testing.T) {
	long.Medium(t)
	for _, name := range []string{
		"unsent", "crash", "sweep", "forwarded", "view", "renewal-view", "unapplied-fill", "unapplied-renewal",
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { testSkippedComparison(t, name) })
		})
	}
}

func testSkippedComparison(t *testing.T, name string) {
	c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
	cache := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})[0]
	origin := clustertest.InternalsOf(c.Nodes[0])
	key := clustertest.KeyOf(c, 0)
	second := clustertest.InternalsOf(c.Nodes[1])
	last := clustertest.InternalsOf(c.Nodes[2])
	clustertest.RequireAll(t, key, "value of "+key, cache)
	entry, _ := origin.Peek("things", key)
	switch name {
	case "unapplied-fill":
		require.NoError(t, cache.Clear(t.Context()))
	case "unapplied-renewal":
		require.NoError(t, cache.Set(t.Context(), key, "v", peercache.WithTTL(10*time.Second)))
	}
	time.Sleep(10*time.Second + 2*time.Millisecond)

	hash := ring.Hash(origin.Namespace("things").Keyspace, key)
	shard := ring.ShardOfHash(hash)
	from := mux.Identity{Incarnation: origin.Local.Incarnation}
	seq := origin.Store.Vectors.LastSeq(shard) + 1
	fields := wire.Fields{Digest: origin.Local.View.Load().Digest}
	want := []version.VectorEntry{{Origin: from.Incarnation, UpTo: seq}}
	apply := func(to clustertest.Internals) {
		codec := protocol.NewEntryCodec(&origin.Local.Skew, 0)
		item := &protocol.ApplyItem{Cache: "things", Key: key, Seq: seq, Entry: entry}
		body := append(codec.AppendItemHead(protocol.AppendApply(nil, protocol.ApplyHeader{}, 1), item), entry.Value...)
		to.Writer.ServeApply(t.Context(), from, mux.Request{Body: body, Fields: fields})
	}
	renew := func(to clustertest.Internals) {
		batch := protocol.Renewals{Shard: shard, Seq: seq, Keys: protocol.RenewedKeys{}.Add("things", []byte(key))}
		to.Shards.ServeRenewals(from, mux.Request{Body: batch.Append(nil), Fields: fields})
	}
	origin.Store.Vectors.NextSeq(shard)
	if name != "unsent" { // The origin sees no reason to compare.
		for _, m := range origin.Peers.Members() {
			origin.Store.Vectors.MarkDelivered(shard, m.Incarnation, version.Span{First: seq, Last: seq})
		}
	}
	switch name {
	case "crash":
		apply(second)
		c.Kill(0)
		c.WaitAgree()
	case "sweep":
		time.Sleep(3 * time.Second)
	case "forwarded":
		from.Incarnation++
		apply(second)
	case "view":
		fields.Digest++
		apply(second)
	case "renewal-view":
		fields.Digest++
		renew(second)
	case "unapplied-fill":
		apply(last)
	case "unapplied-renewal":
		renew(last)
	}
	c.WaitFor("the last owner has caught up", 700*time.Millisecond, func() bool {
		return version.Covers(last.Store.Vectors.VersionVector(shard), want)
	})
}

// TestFloodedOwnerFetchesReports floods one replica, while the primary evicts nothing
// and has reports queued for all of its peers.
func TestFloodedOwnerFetchesReports(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 16, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 4 << 20 })
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.WaitGracePeriod(c)
		owners := clustertest.OwnersOf(c, "k") // Not every pair of members shares a shard.
		cache := caches[owners[0]]
		primary := clustertest.InternalsOf(c.Nodes[owners[0]])
		replica := clustertest.InternalsOf(c.Nodes[owners[1]])
		ns := replica.Namespace("things")
		value := []byte(clustertest.LargeValue(200, 1))
		view := replica.Local.View.Load()
		// The flood consists of the replica's own primary keys. Any other loaded value is a
		// spare copy, and would displace only spare copies.
		flood := func(count int) {
			for count > 0 {
				e := protocol.Entry{Order: version.Order{Load: replica.Local.HLC.Next()}, Value: value}
				key := fmt.Sprint(e.Order.Load.Time)
				if view.Primary(ring.ShardOf(ns.Keyspace, key)) != replica.Local.Incarnation {
					continue
				}
				_, _, err := replica.Store.Apply(ns, key, e, store.FromRequest)
				require.NoError(t, err)
				count--
			}
		}
		flood(20_000)
		busy := clustertest.KeysOf(c, 24, owners...)
		for i, key := range busy {
			require.NoError(t, cache.Set(t.Context(), key, "v"))
			for _, key := range busy[:i+1] {
				clustertest.RequireAll(t, key, "v", cache)
			}
			for k := range uint64(100) {
				primary.Shards.Accesses.Record(ring.Mix(k))
			}
			time.Sleep(250 * time.Millisecond)
			flood(300)
		}
		require.NotZero(t, replica.Store.Entries.Stats().Evictions)
		for _, key := range busy {
			_, stored := replica.Store.Peek(ns, key)
			require.True(t, stored, "the replica has evicted %s", key)
		}
	})
}

func TestLateReportDoesNotExtendIdleTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: 4 * time.Second})[0]
		require.NoError(t, cache.Set(t.Context(), "k", "v"))
		time.Sleep(3 * time.Second)
		n := clustertest.InternalsOf(c.Nodes[0])
		n.Shards.Accesses.Record(ring.Hash(n.Namespace("things").Keyspace, "k"))
		time.Sleep(2 * time.Second)
		require.ErrorIs(t, clustertest.Err(cache.Get(t.Context(), "k")), peercache.ErrNotFound)
	})
}
