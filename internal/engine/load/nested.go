package load

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// This file handles loaders that read other keys. Such reads raise two problems.
//
// First, a batch returns all of its keys at once, so its keys depend on each
// other even if their data does not. If the loader of a child reads the parent,
// and both keys are in one batch, the batch would wait for itself. Two batches
// can likewise wait for each other. A loader therefore does not keep waiting for
// another request's batch that has made reads of its own. It starts a second load
// of the key instead.
//
// Second, a value that is computed from cached entries is only as fresh as these
// entries. It inherits their limits; see Reads.

// MaxOverlappingBatches is the number of batches that may load a key at the same
// time. The next load of the key gets a loader call to itself, for which any
// request may wait.
const MaxOverlappingBatches = maxCallsPerKey - 1

// batchWaitLimit returns how long another request's batch may run before a waiting
// loader starts its own load of the key. keyspace identifies the batch's cache. A
// deadlock is likely if the loader is nested in a load of the same cache.
// Otherwise a deadlock requires two caches that read each other, which is rare
// enough to accept a delay.
func batchWaitLimit(chain *peer.LoadChain, keyspace uint64) time.Duration {
	if chain.ContainsCache(keyspace) {
		return 0
	}
	return time.Second
}

// A batch groups the flights that one request has created together.
type batch struct {
	once   sync.Once
	nested chan struct{} // closed once a loader call may be waiting for another load
}

func newBatch() *batch { return &batch{nested: make(chan struct{})} }

// markNested closes b.nested. b may be nil.
func (b *batch) markNested() {
	if b != nil {
		b.once.Do(func() { close(b.nested) })
	}
}

// mayWaitFor reports whether f may depend on the request with the context ctx
// although no keys form a cycle.
func (f *flight) mayWaitFor(ctx context.Context) bool {
	return f.batch != nil && peer.ChainFromContext(ctx) != nil
}

func (w *waiter) mayDeadlockWith(f *flight) bool { return f.batch != w.batch && f.mayWaitFor(w.ctx) }

// overlaps returns the number of older flights of the key. Loader.mu must be held.
func (f *flight) overlaps() (count int) {
	for ; f.previous != nil; f = f.previous {
		count++
	}
	return count
}

// Reads collects the limits of the entries that one loader call reads through its
// context. It is safe for concurrent use.
type Reads struct {
	keyspace uint64 // cache of the loader

	mu     sync.Mutex
	lagEnd time.Duration // earliest LagEnd of any entry, or 0
	// oldest maps each tag in the loader's cache to the lowest timestamp of the
	// entries with the tag. It is nil if the loader has not read its own cache.
	oldest map[protocol.Tag]uint64
}

type readsKey struct{}

// ReadsFrom returns the Reads of the loader call to which ctx belongs, or nil.
func ReadsFrom(ctx context.Context) *Reads {
	r, _ := ctx.Value(readsKey{}).(*Reads)
	return r
}

// IsCalling reports whether any loader is running on this node. It is much
// cheaper than ReadsFrom.
func (l *Loader) IsCalling() bool { return l.calling.Load() != 0 }

// Add records that the loader has read an entry of ns. r may be nil.
func (r *Reads) Add(ns *store.Namespace, e *protocol.Entry) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lagEnd = protocol.Earlier(r.lagEnd, e.LagEnd())
	if ns.Keyspace != r.keyspace {
		return
	}
	if r.oldest == nil {
		r.oldest = make(map[protocol.Tag]uint64)
	}
	for tag := range e.Tags().All() {
		r.oldest[tag] = min(e.AsOf(), cmp.Or(r.oldest[tag], math.MaxUint64))
	}
}

// apply adds the collected limits to a result of the loader.
func (r *Reads) apply(loaded *protocol.Loaded) {
	r.mu.Lock()
	defer r.mu.Unlock()
	loaded.Inputs.LagEnd = r.lagEnd
	if r.oldest == nil {
		return
	}
	loaded.Tags += protocol.TagsOf(protocol.DerivedTag(r.keyspace))
	loaded.Inputs.Tags = r.sharedLocked(loaded.Tags)
}

// sharedLocked returns the rows of r.oldest whose tags a value with the given tags shares.
// AnyTag, on either side, matches every tag.
func (r *Reads) sharedLocked(tags protocol.Tags) (rows []protocol.TagRow) {
	anyTag := protocol.AnyTag(r.keyspace)
	add := func(tag protocol.Tag) {
		if timestamp, ok := r.oldest[tag]; ok {
			rows = append(rows, protocol.TagRow{Tag: tag, DeletedAt: timestamp})
		}
	}
	switch {
	case !tags.Has(anyTag):
		add(anyTag)
		for tag := range tags.All() {
			add(tag)
		}
	case len(r.oldest) <= protocol.MaxTagRows:
		for tag := range r.oldest {
			add(tag)
		}
	default:
		// The rows do not fit into a message. With this row instead, the value is not cached
		// if any tag has been deleted since the oldest entry was loaded.
		oldest := slices.Min(slices.Collect(maps.Values(r.oldest)))
		rows = []protocol.TagRow{{Tag: anyTag, DeletedAt: oldest}}
	}
	return rows
}

// inheritedAge returns the timestamp with which deletions of a loaded value's tags
// are compared. start is the timestamp of the load. The result is the timestamp
// of the oldest entry that shares a tag with the value, which prevents this race:
//
//  1. A DeleteTag picks its timestamp.
//  2. A load starts, and reads an entry from a member that the deletion has not
//     reached yet.
//  3. The DeleteTag removes the entry, but not the newer, derived value.
//
// If no known deletion removes an input, the result is raised above the last
// deletion of the value's tags, but not above start. Otherwise, deleting a tag
// that the inputs lack would also remove every later value built from these
// inputs.
func (l *Loader) inheritedAge(start uint64, loaded *protocol.Loaded) uint64 {
	oldest := start
	for _, input := range loaded.Inputs.Tags {
		oldest = min(oldest, input.DeletedAt)
	}
	spared := l.store.Tags.DeletedAt(loaded.Tags)
	for _, input := range loaded.Inputs.Tags {
		if l.store.Tags.Covers(protocol.TagsOf(input.Tag), input.DeletedAt) {
			return oldest
		}
	}
	return min(start, max(oldest, spared+1))
}
