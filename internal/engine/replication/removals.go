package replication

import (
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// A Clear or a DeleteTag removes the entries up to a version, and takes effect for
// conditional writes at the moment when it picks that version. Otherwise a removed value
// could come back:
//
//  1. A Clear picks its watermark, and starts to clear the shards one by one.
//  2. An increment reads the old count, and commits with a version above the watermark.
//  3. The Clear reaches the shard, and spares the new entry.
//
// A conditional write takes its version before it calls isCleared. If the removal picked
// its version first, the write finds the Clear in the removalTable or the store, or finds
// the DeleteTag's timestamp in the store. Otherwise the removal has the higher version, and
// covers the write too.

// A removalTable holds the Clears that have a watermark and are not yet in the store.
type removalTable struct {
	// mu guards clears. A Clear holds it while it picks its watermark, and a DeleteTag
	// until it has recorded its timestamp.
	mu     sync.RWMutex
	clears []*pendingClear
}

// A pendingClear is a Clear that this node is applying to its store.
type pendingClear struct {
	ns        *store.Namespace
	shards    protocol.ShardSet
	watermark version.Version
}

// beginClear picks the watermark of a Clear. The caller must call end once the store has
// the watermark, or the Clear has been abandoned.
func (wr *Writer) beginClear(ns *store.Namespace, shards []int) (watermark version.Version, end func()) {
	c := &pendingClear{ns: ns}
	for _, shard := range shards {
		c.shards.Add(shard)
	}
	t := &wr.removals
	t.mu.Lock()
	defer t.mu.Unlock()
	c.watermark = wr.local.HLC.Next()
	t.clears = append(t.clears, c)
	return c.watermark, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.clears = slices.DeleteFunc(t.clears, func(other *pendingClear) bool { return other == c })
	}
}

// isCleared reports whether a finished or running Clear on this node covers the entry of
// key that has the given order. It also waits until a running DeleteTag has recorded its
// timestamp.
func (wr *Writer) isCleared(ns *store.Namespace, key string, order version.Order) bool {
	shard := ring.ShardOf(ns.Keyspace, key)
	t := &wr.removals
	t.mu.RLock()
	defer t.mu.RUnlock()
	return wr.store.IsCleared(ns, shard, order) || slices.ContainsFunc(t.clears, func(c *pendingClear) bool {
		return c.ns == ns && c.shards.Has(shard) && order.CoveredBy(c.watermark)
	})
}
