package store

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// A Change is what became of the value of a key.
type Change uint8

// The changes of a value.
const (
	Set Change = iota
	Deleted
	Expired
	Evicted
	numChanges
)

// An event is a change, as it waits to be told.
type event struct {
	change  Change
	nsID    uint32
	key     string
	version version.Version
}

// A Watch tells the program what becomes of keys, as their first owner sees it. It is told under the lock
// of the entry, so that what becomes of one key is told in its order.
type Watch struct {
	Callbacks [numChanges]func(cache, key string, v version.Version) // nil: the program does not ask for it
	IsPrimary func(shard int) bool                                   // whether this node is the first owner; locks are held
	// Synced reports whether this node has missed nothing of a shard.
	Synced func(shard int) bool
	// HandOff is called, with locks held, instead of reporting an eviction. It
	// returns false if the shard has no other owner. If it returns true, it must
	// pass the event to another owner (TakeOverEvents), report it (ReportEviction)
	// or count it as lost (DropEvent).
	HandOff func(Eviction) bool

	self uint64 // the incarnation of this node
	feed *task.Feed[event]
}

// asked reports whether the program wants to be told of anything.
func (w *Watch) enabled() bool {
	for _, callback := range w.Callbacks {
		if callback != nil {
			return true
		}
	}
	return false
}

func (w *Watch) push(c Change, nsID uint32, key string, v version.Version) {
	w.feed.Push(event{c, nsID, key, v})
}

// replaced notes that an entry takes the place of another one, if there was one.
func (w *Watch) onReplace(k *bytestore.Key, old *bytestore.Existing, e *protocol.Entry, from source) {
	had := old.Exists && isValue(old.Flags)
	if had && old.Expired && OrderOf(old.Version) != e.Order { // else another owner has renewed it
		w.onRemove(k, &old.Meta, Expired)
	}
	// The owner that assigned the version reports a write. If that owner has already
	// evicted the value, the owner whose copy has flagReports reports the delete.
	own := from == FromRequest && e.Order.IsWrite() && e.Order.Write.Incarnation == w.self
	switch {
	case e.Flags&protocol.FlagTombstone == 0:
		if own && w.Callbacks[Set] != nil {
			w.push(Set, k.Namespace, k.Name, e.Order.Write)
		}
	case had && !old.Expired && (own || old.Flags&flagReports != 0) && w.Callbacks[Deleted] != nil:
		w.push(Deleted, k.Namespace, k.Name, e.Order.Write)
	}
}

// flagReports marks an entry whose Deleted, Expired or Evicted event this node
// must report, even if it is not the primary. The flag never leaves the store.
const flagReports = 1 << 7

// An Eviction is a value that this node has evicted and that another owner may
// still hold.
type Eviction struct {
	Namespace uint32
	Shard     int
	Key       string
	Order     version.Order
}

// watchesEnds reports whether the program wants to know when a value disappears.
func (w *Watch) watchesRemovals() bool {
	return w.Callbacks[Evicted] != nil || w.Callbacks[Expired] != nil || w.Callbacks[Deleted] != nil
}

// gone reports that a value has expired or was evicted, if this node is
// responsible for it.
func (w *Watch) onRemove(k *bytestore.Key, m *bytestore.Meta, c Change) {
	if !w.watchesRemovals() || m.Flags&flagReports == 0 && !w.IsPrimary(int(k.Shard)) {
		return
	}
	order := OrderOf(m.Version)
	if c == Evicted && w.HandOff(Eviction{k.Namespace, int(k.Shard), k.String(), order}) {
		return
	}
	if w.Callbacks[c] != nil {
		w.push(c, k.Namespace, k.String(), order.Load)
	}
}

// TakeOverEvents makes this node report the removal of a value that another owner has
// evicted. It returns false if this node does not hold the value, or has no
// callbacks for it.
func (s *Store) TakeOverEvents(ns *Namespace, key string, o version.Order) bool {
	return s.watch != nil && s.watch.watchesRemovals() &&
		s.LRU.AddFlags(ns.Key(key), MetaOf(&protocol.Entry{Order: o}).Version, flagReports)
}

// ReportEviction reports an eviction that no other owner has taken over, unless
// the key has a value again.
func (s *Store) ReportEviction(e Eviction) {
	if ns := s.NamespaceByID(e.Namespace); ns != nil {
		if now := s.LRU.Stat(ns.Key(e.Key)); now.Exists && isValue(now.Flags) {
			return
		}
	}
	if s.watch.Callbacks[Evicted] != nil {
		s.watch.push(Evicted, e.Namespace, e.Key, e.Order.Load)
	}
}

// DropEvent counts an event that was lost before it reached the queue.
func (s *Store) DropEvent() { s.watch.feed.Drop() }

func isValue(flags uint8) bool { return flags&(protocol.FlagTombstone|protocol.FlagNegative) == 0 }

// WatchDropped returns how many changes were not told, as the program was too slow.
func (s *Store) WatchDropped() uint64 {
	if s.watch == nil {
		return 0
	}
	return s.watch.feed.Dropped()
}

// RunWatch tells the program what becomes of keys until ctx ends. The calls are counted in running,
// as f.
func (s *Store) RunWatch(ctx context.Context, running *task.Calls, f task.Func, report func(*task.PanicError)) {
	if s.watch != nil {
		s.watch.feed.Run(ctx, running, f, s.dispatch, report)
	}
}

func (s *Store) dispatch(e event) {
	ns := s.NamespaceByID(e.nsID)
	if ns == nil { // this process did not make the cache, which was forgotten with its last key
		s.watch.feed.Drop()
		return
	}
	if reg := ns.Registration.Load(); reg != nil && e.change == Expired {
		reg.Invalidate(e.key) // the near cache reads a coarser clock
	}
	s.watch.Callbacks[e.change](ns.Name, e.key, e.version)
}

const (
	// Where the program asks for what expires, all entries are looked at about once a second: else what
	// has expired stays until its room is needed.
	expireInterval    = time.Second
	expireParts       = 16
	expireSleepFactor = 50 // how many times as long as a look takes the next one is waited for, at least
)

// Expire drops what has expired soon after its time, until ctx ends, if the program asks to be told.
func (s *Store) RunExpiry(ctx context.Context) {
	if s.watch == nil || s.watch.Callbacks[Expired] == nil {
		return
	}
	for part := 0; ctx.Err() == nil; part = (part + 1) % expireParts {
		start := s.now()
		for shard := part; shard < ring.Shards; shard += expireParts {
			if s.watch.Synced(shard) { // else it may have missed renewals
				s.Purge(shard, nil)
			}
		}
		task.Sleep(ctx, max(expireInterval/expireParts, expireSleepFactor*(s.now()-start)))
	}
}

// maxQueuedEvents is the number of key events that can wait for the program.
const maxQueuedEvents = 1 << 14
