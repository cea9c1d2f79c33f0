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
const PauseCheckInterval = 16

// Hits finds and counts the hits of one cache: in its near tier, and in the store of this node. It does all of a hit that
// does not depend on the type of the values, since the compiler inlines more outside of generic code. All methods may be
// called concurrently.
type Hits struct {
	HitOptions
	local  *local.Member
	lru    *bytestore.Store
	shards *repair.Shards

	Burst clock.BurstDetector // of near hits
}

// HitOptions describe a cache.
type HitOptions struct {
	Namespace *store.Namespace
	Index     *near.Index
	CodecID   uint16                      // its id
	Ctx       context.Context             // ends with the cache
	HasLease  func(at time.Duration) bool // whether this node may answer at that time; nil: the cache is not linearizable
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
	var now clock.Instant
	pauses := &h.local.Pauses
	cell := h.Namespace.Count.NearHits.Cell()
	hit := cell.Load() + 1
	checkPause := h.HasLease != nil || pauses.CheckCycles == 0 || hit%PauseCheckInterval == 0 || !h.Burst.Active(pauses.Ticks())
	if checkPause {
		if !h.Index.MayContain(hash) {
			return nil, hash // the way past the near tier looks by itself
		}
		now = pauses.Instant()
		if h.HasLease != nil && !h.HasLease(now.Coarse+clock.CoarseResolution) {
			return nil, hash // before it is looked for: what is found then was valid when the call began, or came since
		}
	}
	e, counted := h.Index.Find(hash, key)
	if e == nil || e.Expires() && h.Index.Expired(e, pauses.CoarseNow()) {
		return nil, hash
	}
	sum := cell.Add(1) // more than hit if another goroutine has counted in this cell
	if !checkPause && !counted {
		return e, hash // there is a rush already, and this hit is no sample
	}
	if sum%PauseCheckInterval == 0 {
		h.Burst.Count(pauses.Ticks(), PauseCheckInterval)
	}
	if hit%store.HitSampleInterval == 0 {
		h.sample(key, store.GotNear, now, e.Age(h.local.HLC.Read()))
	}
	h.shards.Accesses.RecordNear(e.RingHash)
	return e, hash
}

// sample notes a hit that stands for others: its key, how long it took, and how old the entry is.
func (h *Hits) sample(key string, o store.Outcome, start clock.Instant, age time.Duration) {
	t := h.Namespace.Timings.Load()
	t.RecordRequest(o, h.local.Pauses.Since(start), store.HitSampleInterval)
	t.Add(&t.AgeAtHit, age, store.HitSampleInterval)
	h.Namespace.RecordRead(key, store.HitSampleInterval)
}

// An OwnHit is a read of the own store.
type LocalHit struct {
	key       bytestore.Key
	nearHash  uint64 // the key's hash in the near tier
	brief     bytestore.BriefMeta
	start     clock.Instant
	counter   *atomic.Int64 // where it is counted
	admission near.Sample
}

// Own appends to room the value that this node holds as an owner of a key, and fills in a zero OwnHit. It gives up where
// there is more to do than to read the value. nearHash is what [Hits.Near] returned.
func (h *Hits) Local(o *LocalHit, nearHash uint64, key string, buf []byte) (value []byte, ok bool) {
	hash := ring.Hash(h.Namespace.Keyspace, key)
	shard := ring.ShardOfHash(hash)
	h.lru.Prefetch(hash)               // all that needs no value is done while the store's index comes from memory
	o.start = h.local.Pauses.Instant() // a pause makes shards stale
	if h.HasLease != nil || h.Ctx.Err() != nil || !h.shards.OwnsSynced(shard) {
		return nil, false
	}
	o.nearHash, o.counter = nearHash, h.Namespace.Count.OwnHits.Cell()
	o.admission = h.Index.Sample(nearHash, o.counter.Load()+1)
	o.key.Hash, o.key.Namespace, o.key.Shard, o.key.Name = hash, h.Namespace.ID, uint16(shard), key
	value, ok = h.lru.ReadBrief(&o.key, &o.brief, buf)
	return value, ok && o.brief.CodecID == h.CodecID && o.brief.Flags&(protocol.FlagTombstone|protocol.FlagNegative) == 0
}

// Count counts a hit whose value has been decoded, and reports whether the near tier admits it. size is that of the
// encoded value.
func (h *Hits) Count(o *LocalHit, size int) (admitted bool) {
	if o.counter.Add(1)%store.HitSampleInterval == 0 {
		h.sample(o.key.Name, store.GotLocal, o.start, h.local.HLC.Age(o.Timestamp()))
	}
	h.shards.Accesses.Record(o.key.Hash)
	return h.Index.Admits(o.nearHash, size, o.admission)
}

// Stamp returns when the value was made.
func (o *LocalHit) Timestamp() uint64 { return version.FromBytes(o.brief.Load).Time }

// Token returns the token with which the value of a hit may be put near, and until when. ok is false if the store no
// longer has that value, or this node may no longer serve it. Most hits are not put near, and a token costs a cache miss.
// So it is taken only now, and the shard and the store are looked at again.
func (h *Hits) Generation(o *LocalHit) (token uint64, until time.Duration, ok bool) {
	// The token first. A write or the loss of the shard then either shows below, or comes later and voids the token.
	token = h.Index.Generation(o.nearHash)
	now := h.local.Pauses.CoarseNow()
	if !h.shards.OwnsSynced(int(o.key.Shard)) {
		return 0, 0, false
	}
	held := h.lru.Stat(o.key)
	until = h.Index.CopyExpiry(held.Expires, time.Duration(held.Idle)*time.Millisecond, now)
	// Each write and each load of a key has a V of its own.
	return token, until, held.Exists && !held.Expired && held.Version.Load == o.brief.Load
}
