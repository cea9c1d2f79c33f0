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
	onWrite  func(s *Namespace, key string) // called after a write was applied, before it is acknowledged
	OnModify func()                         // see Options
	OnRead   func(hash uint64)              // called when get finds something
	watch    *Watch                         // nil: the program asks for nothing

	clears clearTable
	gc     [ring.Shards]atomic.Pointer[gcState] // nil: nothing

	Namespaces namespaceTable
	// Linear has the caches that are linearizable on other members, by name, and for how long that is known. They say so
	// again and again.
	PeerLinearCaches atomic.Pointer[map[string]time.Duration]
}

// NameOf names an entry in 64 bits. Of the hash that places keys it is easy to
// make keys that collide; of this one, which no other process knows, it is not.
func (s *Store) KeyID(nsID uint32, key []byte) uint64 {
	return ring.Mix(maphash.Bytes(s.seed, key) + ring.Mix(uint64(nsID)))
}

// Lookup returns the entry that answers a read of a key: a value, or a negative
// entry. Expired entries and tombstones are misses. A hit counts as a use for
// eviction. The value is a copy.
func (s *Store) Lookup(ns *Namespace, key string) (protocol.Entry, bool) {
	k := ns.Key(key)
	value, meta, ok := s.LRU.Read(k, nil)
	return s.finishLookup(k.Hash, value, meta, ok)
}

// LookupShared is like Lookup, but does not copy a large value. The caller must not
// modify the value.
func (s *Store) LookupShared(ns *Namespace, key string) (protocol.Entry, bool) {
	k := ns.Key(key)
	value, meta, ok := s.LRU.ReadShared(k, []byte{})
	return s.finishLookup(k.Hash, value, meta, ok)
}

func (s *Store) finishLookup(hash uint64, value []byte, meta bytestore.Meta, ok bool) (protocol.Entry, bool) {
	if !ok {
		return protocol.Entry{}, false
	}
	s.OnRead(hash)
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
func (s *Store) BaseVersion(ns *Namespace, key string) version.Version {
	return s.MinVersion(ns, key).Order.Write
}

// Apply takes an entry in unless something higher is held. It returns what
// stands in the way, or the entry's own order.
func (s *Store) Apply(ns *Namespace, key string, e protocol.Entry, from source) (current KeyVersion, applied bool, err error) {
	return s.CompareAndApply(ns, key, e, from, nil)
}

// ApplyOn is apply for an entry that replaces what presence says and nothing else.
func (s *Store) CompareAndApply(ns *Namespace, key string, e protocol.Entry, from source, base *version.Order) (current KeyVersion, applied bool, err error) {
	k := ns.Key(key)
	applied, err = s.apply(ns, &k, &e, from, base, &current)
	return current, applied, err
}

// ApplyOwn is Apply for a write that this node has stamped. It returns the write's number; or 0, and the latest stamp of
// what is in the way.
func (s *Store) ApplyLocal(ns *Namespace, k *bytestore.Key, e *protocol.Entry) (seq uint64, conflict version.Version, err error) {
	var current KeyVersion
	applied, err := s.apply(ns, k, e, FromRequest, nil, &current)
	if applied { // only now: a member that copies the shard is told of the number first, and of the entry then
		seq = s.Vectors.NextSeq(int(k.Shard))
	}
	return seq, version.Later(current.Order.Write, current.Order.Load), err
}

// apply sets *held, which is zero, to what Apply returns.
func (s *Store) apply(ns *Namespace, k *bytestore.Key, e *protocol.Entry, from source, base *version.Order, current *KeyVersion) (applied bool, err error) {
	if e.Flags&protocol.FlagOmitted != 0 {
		return false, fmt.Errorf("%w: more than is kept here", protocol.ErrTooLarge)
	}
	// What another holds with a stamp beyond belief is taken in, for its value,
	// and does not move the clock.
	if !s.clock.ObserveTimestamp(e.Order.Latest()) && from == FromRequest {
		return false, protocol.ErrClockSkew
	}
	var meta bytestore.Meta
	setMeta(&meta, e)
	key := k.Name
	verdict, err := s.LRU.Apply(k, &meta, e.Value, func(old bytestore.Existing) bytestore.Action {
		if base != nil {
			if now := s.currentVersion(k, old); now.Order != *base {
				*current = now
				return bytestore.Keep
			}
		}
		cleared := s.effectiveBound(s.keyClearWatermark(k), e, from)
		watermark := cleared
		// What this node lacks, at or below the floor, may have been deleted here
		// and the deletion forgotten; unless it is of another holder that has seen
		// all that this node has. Of a key that is here nothing later was forgotten.
		if !old.Exists && from != FromPeerAhead {
			watermark = version.Later(watermark, s.effectiveBound(s.gcWatermark(k), e, from))
		}
		if e.Order.CoveredBy(watermark) {
			*current = KeyVersion{Order: version.OfWrite(watermark), IsGCWatermark: !e.Order.CoveredBy(cleared)}
			return bytestore.Keep
		}
		if old.Exists {
			o := OrderOf(old.Version)
			// What is read at another holder lives on there, and may have expired here.
			renewed := o == e.Order && old.Expired && from != FromRequest && (e.Expires == 0 || e.Expires > s.now())
			if !renewed && o.Compare(e.Order) >= 0 && s.effectiveBound(o.Write, e, from) == o.Write {
				*current = KeyVersion{Order: o, HasEntry: true}
				return bytestore.Keep
			}
		}
		ns.invalidateNear(key) // first, since a watcher reads as soon as it is told
		if s.watch != nil {
			s.watch.onReplace(k, &old, e, from)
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
		return current.HasEntry && current.Order == e.Order, nil // what is held already was applied already
	}
	s.Namespaces.retain(ns)
	if e.Order.IsWrite() {
		s.onWrite(ns, key)
	}
	if from == FromRequest && e.Order.IsWrite() {
		s.OnModify()
	}
	current.Order, current.HasEntry = e.Order, true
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
func (s *Store) effectiveBound(bound version.Version, e *protocol.Entry, from source) version.Version {
	if from == FromRequest && !bound.IsZero() && !s.clock.Accepts(bound.Time) && s.clock.Accepts(e.Order.Latest()) {
		return version.Version{}
	}
	return bound
}

// Forgo drops what is held of a key, for something later that cannot be held.
func (s *Store) Supersede(ns *Namespace, key string, o version.Order) {
	k := ns.Key(key)
	s.RaiseKeyWatermark(&k, o.Write)
	s.removeIf(ns, key, func(old *bytestore.Existing) bool { return OrderOf(old.Version).Compare(o) < 0 })
	if o.IsWrite() { // also when nothing was held: the key may be being loaded
		s.onWrite(ns, key)
	}
}

// DropUnder drops the value of a key if it follows a write at or below floor. A tombstone, and a value that has
// expired, show nothing: they stay, and keep out what was before them.
func (s *Store) DropAtOrBelow(ns *Namespace, key string, watermark version.Version) {
	if !watermark.IsZero() {
		s.removeIf(ns, key, func(old *bytestore.Existing) bool {
			return !old.Expired && old.Flags&protocol.FlagTombstone == 0 && OrderOf(old.Version).Write.Compare(watermark) <= 0
		})
	}
}

func (s *Store) removeIf(ns *Namespace, key string, match func(old *bytestore.Existing) bool) {
	k := ns.Key(key)
	_, _ = s.LRU.Apply(&k, new(bytestore.Meta), nil, func(old bytestore.Existing) bytestore.Action {
		if old.Exists && match(&old) {
			ns.invalidateNear(key)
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
		if keep != nil && e.Idle != 0 && (e.MaxExpires == 0 || e.MaxExpires > now) && keep(&e) {
			return false
		}
		s.RaiseKeyWatermark(&e.Key, OrderOf(e.Version).Write)
		if s.watch != nil && isValue(e.Flags) {
			s.watch.onRemove(&e.Key, &e.Meta, Expired)
		}
		return true
	})
}

// evicted is called by the bytestore.Store for each entry that it drops.
func (s *Store) onEvict(e bytestore.Entry, reason bytestore.Reason) {
	o := OrderOf(e.Version)
	s.RaiseKeyWatermark(&e.Key, o.Write)
	change := Expired
	if reason == bytestore.Evicted && e.Flags&protocol.FlagTombstone == 0 {
		change = Evicted
		if t := (*s.Namespaces.timings.Load())[e.Namespace]; t != nil {
			t.RecordEviction(s.clock.Age(o.Load.Time))
		}
		// The near copy would keep a key readable that Keys does not list.
		if reg := (*s.Namespaces.registrations.Load())[e.Namespace]; reg != nil {
			reg.Invalidate(unsafe.String(unsafe.SliceData(e.Bytes), len(e.Bytes)))
		}
	}
	if s.watch != nil && isValue(e.Flags) {
		s.watch.onRemove(&e.Key, &e.Meta, change)
	}
}

// Drop empties a shard that this node owns no more, floors included.
func (s *Store) Drop(shard int) {
	s.LRU.DropShard(uint16(shard))
	s.dropClears(shard)
	s.gc[shard].Store(nil)
}

// Standing returns what a new entry of a key has to be above: what is held,
// expired or not, or the floor that stands for what is not.
func (s *Store) MinVersion(ns *Namespace, key string) KeyVersion {
	k := ns.Key(key)
	old := s.LRU.Stat(k)
	watermark := s.watermark(&k)
	if o := OrderOf(old.Version); old.Exists && !o.CoveredBy(watermark) {
		return KeyVersion{Order: o, HasEntry: true}
	}
	return KeyVersion{Order: version.OfWrite(watermark)}
}

// Presence returns what a key's value, or that it has none, goes back to: the entry
// that is held, expired or not, or the floor that stands for what is not. Other keys'
// writes that were forgotten since may raise the floor, and change nothing of an entry.
func (s *Store) CurrentVersion(ns *Namespace, key string) KeyVersion {
	k := ns.Key(key)
	return s.currentVersion(&k, s.LRU.Stat(k))
}

func (s *Store) currentVersion(k *bytestore.Key, old bytestore.Existing) KeyVersion {
	if o := OrderOf(old.Version); old.Exists && !s.isCleared(k, o) {
		return KeyVersion{Order: o, HasEntry: true}
	}
	return KeyVersion{Order: version.OfWrite(s.watermark(k))}
}

// Options are what a store needs of its node. Its functions are called with no lock
// held.
type Options struct {
	Self         uint64 // the incarnation of this node
	MaxBytes     int64  // for entries
	Now          func() time.Duration
	Clock        *version.Clock
	OnWrite      func(s *Namespace, key string) // called after a write was applied, before it is acknowledged
	OnModify     func()                         // called before a new write or Clear is acknowledged; may block briefly
	OnRead       func(hash uint64)              // called when a key is read that is held
	OnRenew      func(hash uint64)              // called when a key lives on because it was read, with a lock held
	NodeMaxBytes func() int64                   // MaxBytes of the node
	AddOverhead  func(bytes int64)              // told what caches take beside their entries
	HasLimit     func(*Namespace) bool          // whether a member told a bound of a cache, which holds for what comes
	Watch        Watch
}

// New returns an empty store.
func New(o Options) *Store {
	s := &Store{seed: maphash.MakeSeed(), now: o.Now, clock: o.Clock, onWrite: o.OnWrite, OnRead: o.OnRead, OnModify: o.OnModify}
	if s.OnModify == nil {
		s.OnModify = func() {}
	}
	s.Vectors.self = o.Self
	if o.Watch.enabled() {
		w := o.Watch
		w.self, w.feed = o.Self, task.NewFeed[event](maxQueuedEvents)
		s.watch = &w
	}
	s.Namespaces.init(s, o)
	s.LRU = bytestore.New(bytestore.Options{MaxBytes: o.MaxBytes, Shards: ring.Shards, Now: o.Now, OnEvict: s.onEvict, OnRenew: o.OnRenew})
	return s
}

// source says where an entry comes from, which decides what may keep it out.
type source uint8

const (
	FromRequest   source = iota // a write or a load, made now
	FromPeer                    // another holder's store
	FromPeerAhead               // another holder's, which had applied all that this node has
)

// A Standing is what a new entry of a key has to be above.
type KeyVersion struct {
	Order         version.Order
	HasEntry      bool // of an entry that is held
	IsGCWatermark bool // or of the floor that stands for forgotten writes, and no clear floor is in the way
}

// The byte store must accept every key that the protocol allows.
const _ = uint(bytestore.MaxKeyBytes - protocol.MaxKeyBytes)
