package repair

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// fullPageBuilder returns a function that builds a full page from many shards.
func fullPageBuilder(t testing.TB) func() []byte {
	h := newTestShardsOfSize(64 << 20)
	t.Cleanup(h.store.Close)
	self := testMeta(h.local.Incarnation, ring.Active)
	h.installMembers(self)
	ns, err := h.store.Namespace("pages")
	require.NoError(t, err)
	q := protocol.Sync{Shards: make([]protocol.ShardInventory, 64)}
	for i := range q.Shards {
		q.Shards[i].Shard = i
	}
	value := make([]byte, 2<<10)
	for i, size := 0, 0; size < 2*store.MaxPageBytes; i++ {
		if key := fmt.Sprint(i); ring.ShardOf(ns.Keyspace, key) < len(q.Shards) {
			e := protocol.Entry{Order: version.OfWrite(h.local.HLC.Next()), Value: value}
			_, _, err := h.store.Apply(ns, key, e, store.FromRequest)
			require.NoError(t, err)
			size += len(value)
		}
	}
	return func() []byte { return h.buildPage(&q, &self.Member, includeAll) }
}

// A member sends many pages during a deploy. Temporary copies of these pages take
// CPU time from the application, for both copying and garbage collection.
func TestPageIsNotCopiedRepeatedly(t *testing.T) {
	build := fullPageBuilder(t)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	page := build()
	runtime.ReadMemStats(&after)
	require.InEpsilon(t, store.MaxPageBytes, len(page), 0.01)
	require.Less(t, int(after.TotalAlloc-before.TotalAlloc), 4*len(page))
}

func BenchmarkBuildPage(b *testing.B) {
	build := fullPageBuilder(b)
	b.ReportAllocs()
	for b.Loop() {
		b.SetBytes(int64(len(build())))
	}
}
