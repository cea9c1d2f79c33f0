// Package store is what one node holds: the entries of all caches with their versions, the
// floors that stand for what was forgotten, and the marks that tell how far the node is with
// each shard. It sends nothing.
package store

import (
	"fmt"
	"hash/maphash"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	// TombstoneTime is how long a deleted key's version is kept: longer than
	// any load, retry or sync that could bring the old value back. Memory
	// permitting; after that a GC floor stands for it.
	TombstoneTime = 5 * time.Minute
)

// SizeOf returns how many bytes the value of a key has.
func (s *Store) SizeOf(ns *Namespace, key string) (size int) {
	s.LRU.View(ns.Key(key), func(value []byte, _ bytestore.Meta) { size = len(value) })
	return size
}

// Store is the local store of a node: an bytestore.Store that knows versions,
// tombstones and floors.
type Store struct {
	LRU      *bytestore.Store
	Vectors  Vectors
	seed     maphash.Seed // of names
	now      func() time.Duration
	clock    *version.Clock
	wrote    func(s *Namespace, key string) // called after a write was applied, before it is acknowledged
	Modified func()                         // see Options
	Used     func(hash uint64)              // called when get finds something
	watch    *Watch                         // nil: the program asks for nothing

	clears    clears
	forgotten [ring.Shards]atomic.Pointer[forgotten] // nil: nothing

	Spaces spaces
	// Linear has the caches that are linearizable on other members, by name, and for how long that is known. They say so
	// again and again.
	Linear atomic.Pointer[map[string]time.Duration]
}

// NameOf names an entry in 64 bits. Of the hash that places keys it is easy to
// make keys that collide; of this one, which no other process knows, it is not.
func (s *Store) NameOf(space uint32, key []byte) uint64 {
	return ring.Mix(maphash.Bytes(s.seed, key) + ring.Mix(uint64(space)))
}

// Lookup returns the entry that answers a read of a key: a value, or a negative
// entry. Expired entries and tombstones are misses. A hit counts as a use for
// eviction. The value is a copy.
func (s *Store) Lookup(ns *Namespace, key string) (protocol.Entry, bool) {
	k := ns.Key(key)
	value, meta, ok := s.LRU.Read(k, nil)
	return s.got(k.Hash, value, meta, ok)
}

// LookupShared is like Lookup, but does not copy a large value. The caller must not
// modify the value.
func (s *Store) LookupShared(ns *Namespace, key string) (protocol.Entry, bool) {
	k := ns.Key(key)
	value, meta, ok := s.LRU.Share(k, []byte{})
	return s.got(k.Hash, value, meta, ok)
}

func (s *Store) got(hash uint64, value []byte, meta bytestore.Meta, ok bool) (protocol.Entry, bool) {
	if !ok {
		return protocol.Entry{}, false
	}
	s.Used(hash)
	e := EntryOf(meta, value)
	return e, !e.IsTombstone()
}

// Peek is get without counting as a use.
func (s *Store) Peek(ns *Namespace, key string) (protocol.Entry, bool) {
	value, meta, ok := s.LRU.Peek(ns.Key(key), nil)
	if !ok {
		return protocol.Entry{}, false
	}
	return EntryOf(meta, value), true
}

// Base returns the version that a fill of the key follows: that of the last
// write, kept or forgotten.
func (s *Store) Base(ns *Namespace, key string) version.Version {
	return s.Standing(ns, key).Order.Write
}

// Apply takes an entry in unless something higher is held. It returns what
// stands in the way, or the entry's own order.
func (s *Store) Apply(ns *Namespace, key string, e protocol.Entry, from source) (held Standing, applied bool, err error) {
	return s.ApplyOn(ns, key, e, from, nil)
}

// ApplyOn is apply for an entry that replaces what presence says and nothing else.
func (s *Store) ApplyOn(ns *Namespace, key string, e protocol.Entry, from source, base *version.Order) (held Standing, applied bool, err error) {
	k := ns.Key(key)
	applied, err = s.apply(ns, &k, &e, from, base, &held)
	return held, applied, err
}

// ApplyOwn is Apply for a write that this node has stamped. It returns the write's number; or 0, and the latest stamp of
// what is in the way.
func (s *Store) ApplyOwn(ns *Namespace, k *bytestore.Key, e *protocol.Entry) (number uint64, above version.Version, err error) {
	var held Standing
	applied, err := s.apply(ns, k, e, FromRequest, nil, &held)
	if applied { // only now: a member that copies the shard is told of the number first, and of the entry then
		number = s.Vectors.Number(int(k.Shard))
	}
	return number, version.Later(held.Order.Write, held.Order.Load), err
}

// apply sets *held, which is zero, to what Apply returns.
func (s *Store) apply(ns *Namespace, k *bytestore.Key, e *protocol.Entry, from source, base *version.Order, held *Standing) (applied bool, err error) {
	if e.Flags&protocol.FlagOmitted != 0 {
		return false, fmt.Errorf("%w: more than is kept here", protocol.ErrTooLarge)
	}
	// What another holds with a stamp beyond belief is taken in, for its value,
	// and does not move the clock.
	if !s.clock.ObserveStamp(e.Order.Latest()) && from == FromRequest {
		return false, protocol.ErrClock
	}
	var meta bytestore.Meta
	setMeta(&meta, e)
	key := k.Name
	verdict, err := s.LRU.Apply(k, &meta, e.Value, func(old bytestore.Old) bytestore.Verdict {
		if base != nil {
			if now := s.presenceOf(k, old); now.Order != *base {
				*held = now
				return bytestore.Keep
			}
		}
		cleared := s.bars(s.clearFloor(k), e, from)
		floor := cleared
		// What this node lacks, at or below the floor, may have been deleted here
		// and the deletion forgotten; unless it is of another holder that has seen
		// all that this node has. Of a key that is here nothing later was forgotten.
		if !old.Exists && from != FromAhead {
			floor = version.Later(floor, s.bars(s.gcFloor(k), e, from))
		}
		if e.Order.Under(floor) {
			*held = Standing{Order: version.OfWrite(floor), Floor: !e.Order.Under(cleared)}
			return bytestore.Keep
		}
		if old.Exists {
			o := OrderOf(old.Version)
			// What is read at another holder lives on there, and may have expired here.
			livesOn := o == e.Order && old.Expired && from != FromRequest && (e.Expires == 0 || e.Expires > s.now())
			if !livesOn && o.Compare(e.Order) >= 0 && s.bars(o.Write, e, from) == o.Write {
				*held = Standing{Order: o, Entry: true}
				return bytestore.Keep
			}
		}
		ns.forget(key) // first, since a watcher reads as soon as it is told
		if s.watch != nil {
			s.watch.replaced(k, &old, e, from)
		}
		return bytestore.Put
	})
	if err != nil {
		return false, fmt.Errorf("%w: key and value of %d bytes", protocol.ErrTooLarge, len(key)+len(e.Value))
	}
	if verdict != bytestore.Put {
		if e.Idle != 0 && from != FromRequest {
			s.Extend(ns, key, e) // the other owner may have served reads since
		}
		return held.Entry && held.Order == e.Order, nil // what is held already was applied already
	}
	s.Spaces.filled(ns)
	if e.Order.IsWrite() {
		s.wrote(ns, key)
	}
	if from == FromRequest && e.Order.IsWrite() {
		s.Modified()
	}
	held.Order, held.Entry = e.Order, true
	return true, nil
}

// Extend postpones the expiry of an entry with an idle TTL to that of e, which is
// another owner's copy of it.
func (s *Store) Extend(ns *Namespace, key string, e *protocol.Entry) {
	s.LRU.Extend(ns.Key(key), MetaOf(e).Version, e.Expires)
}

// bars returns a version that is held, or the zero Version when what is to be
// applied need not be above it.
//
//  1. A member's clock is set ahead for a moment. 2. It stamps a write, which no
//     other member takes in. 3. The clock is set right. 4. The key is written.
//
// That write could not be above the one before for as long as the clock was
// ahead. Only its stamp, which all members believe, counts.
func (s *Store) bars(held version.Version, e *protocol.Entry, from source) version.Version {
	if from == FromRequest && !held.IsZero() && !s.clock.Believes(held.Time) && s.clock.Believes(e.Order.Latest()) {
		return version.Version{}
	}
	return held
}

// Forgo drops what is held of a key, for something later that cannot be held.
func (s *Store) Forgo(ns *Namespace, key string, o version.Order) {
	k := ns.Key(key)
	s.Forget(&k, o.Write)
	s.removeIf(ns, key, func(old *bytestore.Old) bool { return OrderOf(old.Version).Compare(o) < 0 })
	if o.IsWrite() { // also when nothing was held: the key may be being loaded
		s.wrote(ns, key)
	}
}

// DropUnder drops the value of a key if it follows a write at or below floor. A tombstone, and a value that has
// expired, show nothing: they stay, and keep out what was before them.
func (s *Store) DropUnder(ns *Namespace, key string, floor version.Version) {
	if !floor.IsZero() {
		s.removeIf(ns, key, func(old *bytestore.Old) bool {
			return !old.Expired && old.Flags&protocol.FlagTombstone == 0 && OrderOf(old.Version).Write.Compare(floor) <= 0
		})
	}
}

func (s *Store) removeIf(ns *Namespace, key string, pick func(old *bytestore.Old) bool) {
	k := ns.Key(key)
	_, _ = s.LRU.Apply(&k, new(bytestore.Meta), nil, func(old bytestore.Old) bytestore.Verdict {
		if old.Exists && pick(&old) {
			ns.forget(key)
			return bytestore.Remove
		}
		return bytestore.Keep
	})
}

// Purge drops the expired entries of a shard and raises its GC watermarks for
// them. If keep is not nil, it is asked about each entry that has expired only for
// being idle, because another owner may have renewed that entry.
func (s *Store) Purge(shard int, keep func(e *bytestore.Entry) bool) {
	now := s.now()
	s.LRU.RemoveIf(uint16(shard), func(e bytestore.Entry) bool {
		if e.Expires == 0 || e.Expires > now {
			return false
		}
		if keep != nil && e.Idle != 0 && (e.Last == 0 || e.Last > now) && keep(&e) {
			return false
		}
		s.Forget(&e.Key, OrderOf(e.Version).Write)
		if s.watch != nil && isValue(e.Flags) {
			s.watch.gone(&e.Key, &e.Meta, Expired)
		}
		return true
	})
}

// evicted is called by the bytestore.Store for each entry that it drops.
func (s *Store) evicted(e bytestore.Entry, why bytestore.Reason) {
	o := OrderOf(e.Version)
	s.Forget(&e.Key, o.Write)
	change := Expired
	if why == bytestore.Evicted && e.Flags&protocol.FlagTombstone == 0 {
		change = Evicted
		if t := (*s.Spaces.times.Load())[e.Space]; t != nil {
			t.Evicted(s.clock.Age(o.Load.Time))
		}
		// The near copy would keep a key readable that Keys does not list.
		if f := (*s.Spaces.faces.Load())[e.Space]; f != nil {
			f.Forget(unsafe.String(unsafe.SliceData(e.Bytes), len(e.Bytes)))
		}
	}
	if s.watch != nil && isValue(e.Flags) {
		s.watch.gone(&e.Key, &e.Meta, change)
	}
}

// Drop empties a shard that this node owns no more, floors included.
func (s *Store) Drop(shard int) {
	s.LRU.DropShard(uint16(shard))
	s.dropClears(shard)
	s.forgotten[shard].Store(nil)
}

// Standing returns what a new entry of a key has to be above: what is held,
// expired or not, or the floor that stands for what is not.
func (s *Store) Standing(ns *Namespace, key string) Standing {
	k := ns.Key(key)
	old := s.LRU.Stat(k)
	floor := s.floor(&k)
	if o := OrderOf(old.Version); old.Exists && !o.Under(floor) {
		return Standing{Order: o, Entry: true}
	}
	return Standing{Order: version.OfWrite(floor)}
}

// Presence returns what a key's value, or that it has none, goes back to: the entry
// that is held, expired or not, or the floor that stands for what is not. Other keys'
// writes that were forgotten since may raise the floor, and change nothing of an entry.
func (s *Store) Presence(ns *Namespace, key string) Standing {
	k := ns.Key(key)
	return s.presenceOf(&k, s.LRU.Stat(k))
}

func (s *Store) presenceOf(k *bytestore.Key, old bytestore.Old) Standing {
	if o := OrderOf(old.Version); old.Exists && !s.cleared(k, o) {
		return Standing{Order: o, Entry: true}
	}
	return Standing{Order: version.OfWrite(s.floor(k))}
}

// Options are what a store needs of its node. Its functions are called with no lock
// held.
type Options struct {
	Self     uint64 // the incarnation of this node
	MaxBytes int64  // for entries
	Now      func() time.Duration
	Clock    *version.Clock
	Wrote    func(s *Namespace, key string) // called after a write was applied, before it is acknowledged
	Modified func()                         // called before a new write or Clear is acknowledged; may block briefly
	Used     func(hash uint64)              // called when a key is read that is held
	Renewed  func(hash uint64)              // called when a key lives on because it was read, with a lock held
	Most     func() int64                   // MaxBytes of the node
	Spend    func(bytes int64)              // told what caches take beside their entries
	Told     func(*Namespace) bool          // whether a member told a bound of a cache, which holds for what comes
	Watch    Watch
}

// New returns an empty store.
func New(o Options) *Store {
	s := &Store{seed: maphash.MakeSeed(), now: o.Now, clock: o.Clock, wrote: o.Wrote, Used: o.Used, Modified: o.Modified}
	if s.Modified == nil {
		s.Modified = func() {}
	}
	s.Vectors.self = o.Self
	if o.Watch.asked() {
		w := o.Watch
		w.self, w.feed = o.Self, task.NewFeed[event](maxQueuedEvents)
		s.watch = &w
	}
	s.Spaces.init(s, o)
	s.LRU = bytestore.New(bytestore.Options{MaxBytes: o.MaxBytes, Shards: ring.Shards, Now: o.Now, OnEvict: s.evicted, OnRenew: o.Renewed})
	return s
}

// source says where an entry comes from, which decides what may keep it out.
type source uint8

const (
	FromRequest source = iota // a write or a load, made now
	FromOther                 // another holder's store
	FromAhead                 // another holder's, which had applied all that this node has
)

// A Standing is what a new entry of a key has to be above.
type Standing struct {
	Order version.Order
	Entry bool // of an entry that is held
	Floor bool // or of the floor that stands for forgotten writes, and no clear floor is in the way
}

// The byte store must accept every key that the protocol allows.
const _ = uint(bytestore.MaxKeyBytes - protocol.MaxKeyBytes)
