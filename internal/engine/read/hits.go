package read

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/near"
	"github.com/peercache/peercache/internal/state/store"
)

// LookedHits is of how many near hits of a goroutine one looks whether this process was paused, in a rush; else each does.
// The look reads the processor's counter, which keeps the cache misses of two hits from overlapping and takes longer than
// the rest. It divides [store.SampledHits]: a hit that is sampled needs the time.
const LookedHits = 16

// Hits finds and counts the hits of one cache: in its near tier, and in the store of this node. It does all of a hit that
// does not depend on the type of the values, since the compiler inlines more outside of generic code. All methods may be
// called concurrently.
type Hits struct {
	HitOptions
	local  *local.Member
	lru    *bytestore.Store
	shards *repair.Shards

	Rush clock.Rush // of near hits
}

// HitOptions describe a cache.
type HitOptions struct {
	Space  *store.Namespace
	Index  *near.Index
	Codec  uint16                      // its id
	Life   context.Context             // ends with the cache
	Leased func(at time.Duration) bool // whether this node may answer at that time; nil: the cache is not linearizable
}

// NewHits returns the Hits of a cache.
func (rd *Reader) NewHits(o HitOptions) *Hits {
	return &Hits{HitOptions: o, local: rd.local, lru: rd.store.LRU, shards: rd.shards}
}

// Near returns the near entry of a key, or nil, and the key's hash in the near tier.
//
// A hit mostly waits for its entry to come from memory. The fewer instructions follow, the more of the caller's next
// cache miss the processor overlaps with that wait. So all that can be decided before the entry is found is decided then.
func (h *Hits) Near(key string) (_ *near.Entry, hash uint64) {
	hash = h.Index.Hash(key)
	var now clock.Moment
	pauses := &h.local.Pauses
	cell := h.Space.Count.NearHits.Cell()
	hit := cell.Load() + 1
	looked := h.Leased != nil || pauses.Span == 0 || hit%LookedHits == 0 || !h.Rush.On(pauses.Beats())
	if looked {
		if !h.Index.MayHold(hash) {
			return nil, hash // the way past the near tier looks by itself
		}
		now = pauses.Moment()
		if h.Leased != nil && !h.Leased(now.Recent+clock.GlanceTime) {
			return nil, hash // before it is looked for: what is found then was valid when the call began, or came since
		}
	}
	e, counted := h.Index.Find(hash, key)
	if e == nil || e.Expires() && h.Index.Expired(e, pauses.Glance()) {
		return nil, hash
	}
	sum := cell.Add(1) // more than hit if another goroutine has counted in this cell
	if !looked && !counted {
		return e, hash // there is a rush already, and this hit is no sample
	}
	if sum%LookedHits == 0 {
		h.Rush.Count(pauses.Beats(), LookedHits)
	}
	if hit%store.SampledHits == 0 {
		h.sample(key, store.GotNear, now, e.Age(h.local.HLC.Read()))
	}
	h.shards.Heat.NoteNear(e.Told)
	return e, hash
}

// sample notes a hit that stands for others: its key, how long it took, and how old the entry is.
func (h *Hits) sample(key string, o store.Outcome, began clock.Moment, age time.Duration) {
	t := h.Space.Times.Load()
	t.Took(o, h.local.Pauses.Since(began), store.SampledHits)
	t.Add(&t.AtHit, age, store.SampledHits)
	h.Space.NoteRead(key, store.SampledHits)
}

// An OwnHit is a read of the own store.
type OwnHit struct {
	key   bytestore.Key
	near  uint64 // the key's hash in the near tier
	brief bytestore.Brief
	began clock.Moment
	reads *atomic.Int64 // where it is counted
	lot   near.Lot
}

// Own appends to room the value that this node holds as an owner of a key, and fills in a zero OwnHit. It gives up where
// there is more to do than to read the value. nearHash is what [Hits.Near] returned.
func (h *Hits) Own(o *OwnHit, nearHash uint64, key string, room []byte) (value []byte, ok bool) {
	hash := ring.Hash(h.Space.Keyspace, key)
	shard := ring.ShardOfHash(hash)
	h.lru.Prefetch(hash)              // all that needs no value is done while the store's index comes from memory
	o.began = h.local.Pauses.Moment() // a pause makes shards stale
	if h.Leased != nil || h.Life.Err() != nil || !h.shards.HoldsAll(shard) {
		return nil, false
	}
	o.near, o.reads = nearHash, h.Space.Count.OwnHits.Cell()
	o.lot = h.Index.Draw(nearHash, o.reads.Load()+1)
	o.key.Hash, o.key.Space, o.key.Shard, o.key.Name = hash, h.Space.ID, uint16(shard), key
	value, ok = h.lru.ReadBrief(&o.key, &o.brief, room)
	return value, ok && o.brief.Tag == h.Codec && o.brief.Flags&(protocol.FlagTombstone|protocol.FlagNegative) == 0
}

// Count counts a hit whose value has been decoded, and reports whether the near tier admits it. size is that of the
// encoded value.
func (h *Hits) Count(o *OwnHit, size int) (admitted bool) {
	if o.reads.Add(1)%store.SampledHits == 0 {
		h.sample(o.key.Name, store.GotHere, o.began, h.local.HLC.Age(o.Stamp()))
	}
	h.shards.Heat.Note(o.key.Hash)
	return h.Index.Admits(o.near, size, o.lot)
}

// Stamp returns when the value was made.
func (o *OwnHit) Stamp() uint64 { return version.FromBytes(o.brief.V).Time }

// Token returns the token with which the value of a hit may be put near, and until when. ok is false if the store no
// longer has that value, or this node may no longer serve it. Most hits are not put near, and a token costs a cache miss.
// So it is taken only now, and the shard and the store are looked at again.
func (h *Hits) Token(o *OwnHit) (token uint64, until time.Duration, ok bool) {
	// The token first. A write or the loss of the shard then either shows below, or comes later and voids the token.
	token = h.Index.Token(o.near)
	now := h.local.Pauses.Glance()
	if !h.shards.HoldsAll(int(o.key.Shard)) {
		return 0, 0, false
	}
	held := h.lru.Stat(o.key)
	until = h.Index.Until(held.Expires, time.Duration(held.Idle)*time.Millisecond, now)
	// Each write and each load of a key has a V of its own.
	return token, until, held.Exists && !held.Expired && held.Version.V == o.brief.V
}
