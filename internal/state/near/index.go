package near

import (
	"hash/maphash"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/ring"
)

// The geometry of a near cache. Stripes and words are powers of two.
const (
	stripeCount = 64      // tables that grow on their own, each with a mutex for changes
	generationsPerStripe = 32      // change counters of a stripe
	wayCount    = 7       // entries of a bucket: with the tags they fill a cache line of 64 bytes
	maxBuckets  = 1 << 20 // buckets of a stripe

	bucketBytes    = 64 + 8 // a bucket and its word of the stripe's ghosts
	stripeBytes    = 352    // about what the allocator makes of a stripe
	maxUses        = 3
	maxShare       = 8               // an entry may take one part in so many of the whole
	probationShare = 10              // so is the part of it where new entries are on probation
	evictVisits    = 2 * stripeCount // stripes that one put asks to evict before it gives up
	sweepWays      = 4 * wayCount    // ways that each of them looks at
	generationStep     = 2               // what a drop adds to a change counter
	installingBit  = 1               // the bit in it that a put sets while it installs
)

// An Index is all of a [Cache] that does not depend on the type of its values.
//
// A reader takes no lock: tables and entries are reached through atomic
// pointers, and key and value of an entry do not change. A goroutine that
// changes a stripe holds its mutex.
//
// What keeps an old value out: a value is put with a token that was taken
// before it was last seen to be current. A token is a change counter that the key shares with
// some others; drop and clear move it on. A put marks the counter while it
// installs, which succeeds only if it still equals the token. So a drop either
// moved the counter first, and the put is refused, or it sees the mark or the
// entry itself, and then takes the mutex and removes the entry. A drop of a
// key that is absent costs one addition and one look.
//
// What stays (S3-FIFO; Yang et al., SOSP 2023): a new entry is on probation, in a queue that gets a
// tenth of the room. At its end an entry that was used is kept, another one is
// evicted and remembered as a ghost for a while; a key that comes back in that
// time is kept at once. So a scan passes through the queue only. Over the kept
// entries goes a hand that counts their uses down and evicts at zero (CLOCK);
// it walks the table itself, so that they are in no list.
//
// All methods may be called concurrently.
type Index struct {
	now       func() time.Duration
	entryCost int64 // of an entry beside its key and encoded value
	seed      maphash.Seed
	Keyspace  uint64 // of the cache
	Raw       bool   // to decode a value is merely to copy it

	tables    [stripeCount]atomic.Pointer[table]  // nil: empty
	stripes   [stripeCount]atomic.Pointer[stripe] // nil until the first token: a near of few keys is small
	AddOverhead     func(bytes int64)                   // told what the stripes take, which is not in bytes; may be nil
	maxBytes       atomic.Int64
	probationBytes atomic.Int64  // bytes of the entries on probation
	bytes     atomic.Int64  // entries in place or about to be, and tables; never above max but by a lowered max
	hand      atomic.Uint64 // the stripe to evict from next
	frequencies     atomic.Pointer[frequencyTable]
}

// stripe is what a goroutine needs to change a part of a near cache.
type stripe struct {
	generations [generationsPerStripe]atomic.Uint64
	entries atomic.Int64 // changed under mu
	churn   atomic.Int32 // changed under mu; see wastedPut

	mu     sync.Mutex     // guards the stripe's table against other changers, and the fields below; no lock is taken under it
	queue  []queuedTicket // of the entries on probation, oldest first, and of some that are gone
	lastTicket uint32         // given last
	ghosts ghostFilter
	hand   int // the way of the table where the last sweep ended
}

// A queuedTicket is an entry's place in the queue. It holds no pointer, lest an
// entry that is gone is kept from the collector.
type queuedTicket struct {
	hash   uint64
	ticket uint32
}

type table struct {
	mask    uint64
	buckets []bucket // 1 << n of them
}

// A bucket is one set of entries. Byte i of tags is a hint of what may be
// in way i, 0 for nothing; the entry itself decides.
type bucket struct {
	tags atomic.Uint64
	ways [wayCount]atomic.Pointer[Entry]
}

// An Entry is what is kept beside a value. The fields that a hit reads come first, right after the value; with a []byte
// they take 64 bytes.
type Entry struct {
	expires time.Duration // 0: never
	uses    atomic.Uint32
	ticket  uint32 // guarded by the stripe's mutex: in the queue; 0: kept
	short   packedKey
	long    string // the key, if it is not short
	hash    uint64 // here
	RingHash    uint64 // the key's hash as all members have it, for heat
	units   uint32 // of costUnit bytes that it takes
	created    uint32 // when the value was stamped, in ageUnits since 1970, as far as there is room
}

// costUnit divides what every entry takes.
const costUnit = 16

func (e *Entry) cost() int64 { return int64(e.units) * costUnit }

// wanted returns the uses of an entry, 0 if it has expired.
func (e *Entry) liveUses(now time.Duration) uint32 {
	if e.expires != 0 && now >= e.expires {
		return 0
	}
	return e.uses.Load()
}

// roundUp is about what the allocator makes of a size.
func roundUp(size int64) int64 { return (size + costUnit - 1) &^ (costUnit - 1) }

// Find returns the entry of a key, and counts the use unless it was used much already. The caller
// asks Expired of one that expires. Nil: there is none.
func (n *Index) Find(hash uint64, key string) (e *Entry, counted bool) {
	mixed := mixHash(hash)
	t := n.tables[mixed>>58].Load()
	if t == nil {
		return nil, false
	}
	b := t.bucket(mixed)
	m := matchTag(b.tags.Load(), tagOf(mixed))
	if m == 0 {
		return nil, false
	}
	for packed := pack(key); m != 0; m &= m - 1 {
		e := b.ways[bits.TrailingZeros64(m)/8].Load()
		if e == nil || !e.hasKey(key, packed) {
			continue
		}
		// Most uses of a hot entry find the count at its maximum and write
		// nothing, so that readers share the line. A lost count is no harm.
		u := e.uses.Load()
		if u < maxUses {
			e.uses.Store(u + 1)
		}
		return e, u < maxUses
	}
	return nil, false
}

// Expires reports whether the entry does some day.
func (e *Entry) Expires() bool { return e.expires != 0 }

// Expired reports whether an entry has expired. recent is a time on the cache's clock that is not yet
// [clock.GlanceTime] ago: only near its end is an entry held against the clock itself.
func (n *Index) Expired(e *Entry, recent time.Duration) bool {
	return e.expires != 0 && recent+2*clock.CoarseResolution >= e.expires && n.now() >= e.expires
}

func (t *table) bucket(mixed uint64) *bucket { return &t.buckets[mixed>>20&t.mask] }

// Token returns what put wants to know: the state of the changes to the key.
// It is taken before the value is asked of a peer, or looked at in the store for the last time.
func (n *Index) Generation(hash uint64) uint64 {
	if n.maxBytes.Load() == 0 {
		return 0
	}
	mixed := mixHash(hash)
	s := n.stripes[mixed>>58].Load()
	if s == nil {
		s = n.newStripe(mixed >> 58)
	}
	// No token is 0, which is what a disabled cache gives and no put takes.
	return s.generation(mixed).Load()&^installingBit + generationStep
}

func (n *Index) newStripe(i uint64) *stripe {
	s := new(stripe)
	if !n.stripes[i].CompareAndSwap(nil, s) {
		return n.stripes[i].Load()
	}
	if n.AddOverhead != nil {
		n.AddOverhead(stripeBytes)
	}
	return s
}

func (s *stripe) generation(mixed uint64) *atomic.Uint64 { return &s.generations[mixed>>53%generationsPerStripe] }

// put is [Cache.Put]. It calls newEntry once there is room.
func (n *Index) put(hash uint64, key string, newEntry func() *Entry, size int, expires time.Duration, gen, timestamp uint64) bool {
	mixed, limit := mixHash(hash), n.maxBytes.Load()
	s := n.stripes[mixed>>58].Load()
	if s == nil || size < 0 || int64(size) >= limit {
		return false
	}
	counter := s.generation(mixed)
	cost := n.entryCost + roundUp(int64(size))
	if len(key) > maxShortKey {
		cost += roundUp(int64(len(key)))
	}
	now := n.now()
	if counter.Load()&^installingBit != gen-generationStep || cost > limit/maxShare || expires != 0 && now >= expires {
		return false
	}

	seen := n.tables[mixed>>58].Load()
	growth := n.growthCost(s, seen, mixed)
	if !n.reserve(cost+growth, now) {
		return false
	}
	e := newEntry()
	e.setKey(hash, key)
	e.RingHash, e.expires, e.units, e.created = ring.Hash(n.Keyspace, key), expires, uint32(cost/costUnit), toAgeUnits(timestamp)

	s.mu.Lock()
	defer s.mu.Unlock()
	// A maximum that was lowered since the bytes were reserved: SetMaxBytes
	// visits this stripe after us, or we see its maximum here.
	t := n.tables[mixed>>58].Load()
	if t != seen || n.bytes.Load() > n.maxBytes.Load() {
		n.bytes.Add(-growth) // another put has grown it, or the next will
	} else if growth != 0 {
		t = growTable(t)
		n.tables[mixed>>58].Store(t)
	}
	if t == nil || n.bytes.Load() > n.maxBytes.Load() ||
		!counter.CompareAndSwap(gen-generationStep, gen-generationStep+installingBit) {
		n.bytes.Add(-cost)
		return false
	}
	s.addChurnLocked(-1)
	ok := n.installLocked(s, t, mixed, key, e, now)
	counter.Add(^uint64(0)) // no longer installing
	if !ok {
		n.bytes.Add(-cost)
	}
	return ok
}

// growth is what it takes to make a stripe's table larger, 0 if it need not
// be: it must be when the key's bucket is full and many others are well filled.
func (n *Index) growthCost(s *stripe, t *table, mixed uint64) int64 {
	if t == nil {
		return bucketBytes
	}
	dense := int64(5) // entries in two buckets
	if limit := n.maxBytes.Load(); n.bytes.Load() > limit-limit/8 {
		dense = 7 // the room would be taken from entries
	}
	if t.bucket(mixed).tags.Load()&tagBits != tagBits ||
		2*s.entries.Load() < dense*int64(len(t.buckets)) || len(t.buckets) == maxBuckets {
		return 0
	}
	return int64(len(t.buckets)) * bucketBytes
}

// grown returns a table of twice the size with the same entries. The old one
// stays as it is for the goroutines that are reading it.
func growTable(old *table) *table {
	if old == nil {
		return &table{buckets: make([]bucket, 1)}
	}
	t := &table{mask: old.mask<<1 | 1, buckets: make([]bucket, 2*len(old.buckets))}
	for i := range wayCount * len(old.buckets) {
		if e := old.buckets[i/wayCount].ways[i%wayCount].Load(); e != nil {
			t.bucket(mixHash(e.hash)).set(i%wayCount, e) // free: a bucket's entries come from one old bucket
		}
	}
	return t
}

// set puts an entry into a way, nil to free it; the stripe's mutex is held. A
// reader that sees the tag of one and the way of another misses.
func (b *bucket) set(way int, e *Entry) {
	tags := b.tags.Load() &^ (0xff << (8 * way))
	if e != nil {
		tags |= tagOf(mixHash(e.hash)) << (8 * way)
	}
	b.ways[way].Store(e)
	b.tags.Store(tags)
}

// installLocked gives the entry a way in its bucket: that of an older entry of
// the same key, else a free one, else that of the least used.
func (n *Index) installLocked(s *stripe, t *table, mixed uint64, key string, e *Entry, now time.Duration) bool {
	b := t.bucket(mixed)
	free, victim, victimUses := -1, 0, uint32(maxUses+1)
	for w := range b.ways {
		o := b.ways[w].Load()
		if o == nil {
			free = w
		} else if o.hash == e.hash && o.hasKey(key, e.short) {
			e.uses.Store(o.uses.Load())
			n.removeLocked(s, b, w)
			n.placeLocked(s, t, w, e, o.ticket == 0)
			return true
		} else if u := o.liveUses(now); u < victimUses {
			victim, victimUses = w, u
		}
	}
	if free < 0 && victimUses > 0 { // a round of the hand for this bucket alone
		for w := range b.ways {
			o := b.ways[w].Load()
			o.uses.Store(max(o.uses.Load(), 1) - 1)
		}
		return false
	}
	if free < 0 {
		free = victim
		n.removeLocked(s, b, free)
	}
	n.placeLocked(s, t, free, e, s.ghosts.has(mixed))
	// While there is room to spare, an entry that has been through the queue is
	// kept.
	limit := n.maxBytes.Load()
	for e != nil && n.probationBytes.Load() > limit/probationShare && n.bytes.Load() < limit-limit/8 {
		e, _, _ = n.dequeueLocked(s, t)
	}
	return true
}

func (n *Index) placeLocked(s *stripe, t *table, way int, e *Entry, promoted bool) {
	if !promoted {
		s.lastTicket = max(s.lastTicket+1, 1)
		e.ticket = s.lastTicket
		if len(s.queue) == cap(s.queue) { // those that are gone leave it, and it grows if they were few
			s.queue = slices.DeleteFunc(s.queue, func(q queuedTicket) bool { return t.findTicket(q) < 0 })
			s.queue = slices.Grow(s.queue, 1+len(s.queue)/2)
		}
		s.queue = append(s.queue, queuedTicket{e.hash, e.ticket})
		n.probationBytes.Add(e.cost())
	}
	t.bucket(mixHash(e.hash)).set(way, e)
	s.entries.Add(1)
}

// queued returns the way of a ticket's entry, -1 if that is gone.
func (t *table) findTicket(q queuedTicket) int {
	b := t.bucket(mixHash(q.hash))
	for w := range b.ways {
		if e := b.ways[w].Load(); e != nil && e.ticket == q.ticket && e.hash == q.hash {
			return w
		}
	}
	return -1
}

// dequeueLocked ends the probation of the oldest entry in the queue and returns
// it and its place, nil if there is none.
func (n *Index) dequeueLocked(s *stripe, t *table) (*Entry, *bucket, int) {
	for len(s.queue) > 0 {
		q := s.queue[0]
		s.queue = s.queue[1:]
		if w := t.findTicket(q); w >= 0 {
			b := t.bucket(mixHash(q.hash))
			e := b.ways[w].Load()
			n.probationBytes.Add(-e.cost())
			e.ticket = 0
			return e, b, w
		}
	}
	return nil, nil, 0
}

func (n *Index) removeLocked(s *stripe, b *bucket, way int) {
	e := b.ways[way].Load()
	b.set(way, nil)
	if e.ticket != 0 {
		n.probationBytes.Add(-e.cost())
	}
	s.entries.Add(-1)
	n.bytes.Add(-e.cost())
}

// drop removes a key at once: after it returned, no get returns a value that
// was put with a token taken before.
func (n *Index) drop(hash uint64, key string) {
	mixed := mixHash(hash)
	s := n.stripes[mixed>>58].Load()
	if s == nil {
		return // no token has been given
	}
	// 1. Any put with an older token that has not begun to install is refused
	// from here on. 2. One that is installing shows in the mark: its mutex is
	// waited for below. 3. One that had ended has its entry in the table that
	// is read now or in one made from it, as the table is read after.
	installing := s.generation(mixed).Add(generationStep) & installingBit
	if installing == 0 && !n.containsHash(hash) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	t := n.tables[mixed>>58].Load()
	if t == nil {
		return
	}
	b := t.bucket(mixed)
	for way := range b.ways {
		if e := b.ways[way].Load(); e != nil && e.hash == hash && e.hasKey(key, pack(key)) {
			if e.uses.Load() < maxUses {
				s.addChurnLocked(wastedPutPenalty)
			}
			if e.ticket == 0 || e.uses.Load() > 0 { // a hot key that was written stays hot
				s.ghosts.add(mixed, len(t.buckets), int(s.entries.Load()))
			}
			n.removeLocked(s, b, way)
		}
	}
}

// Forget is drop by the key alone.
func (n *Index) Invalidate(key string) {
	n.drop(n.Hash(key), key)
}

// MayHold is false for most hashes of which there is no entry, and for no others. It reads no entry.
func (n *Index) MayContain(hash uint64) bool {
	mixed := mixHash(hash)
	t := n.tables[mixed>>58].Load()
	return t != nil && matchTag(t.bucket(mixed).tags.Load(), tagOf(mixed)) != 0
}

// holds tells whether there is an entry with the hash. It takes no lock.
func (n *Index) containsHash(hash uint64) bool {
	mixed := mixHash(hash)
	t := n.tables[mixed>>58].Load()
	if t == nil {
		return false
	}
	b := t.bucket(mixed)
	for m := matchTag(b.tags.Load(), tagOf(mixed)); m != 0; m &= m - 1 {
		if e := b.ways[bits.TrailingZeros64(m)/8].Load(); e != nil && e.hash == hash {
			return true
		}
	}
	return false
}

// Clear drops all keys.
func (n *Index) Clear() {
	for i := range n.stripes {
		s := n.stripes[i].Load()
		if s == nil {
			continue
		}
		s.mu.Lock()
		for w := range s.generations {
			s.generations[w].Add(generationStep) // none is marked: a put marks under mu
		}
		if t := n.tables[i].Swap(nil); t != nil {
			for i := range wayCount * len(t.buckets) {
				if b := &t.buckets[i/wayCount]; b.ways[i%wayCount].Load() != nil {
					n.removeLocked(s, b, i%wayCount)
				}
			}
			n.bytes.Add(-int64(len(t.buckets)) * bucketBytes)
		}
		s.queue, s.ghosts = nil, ghostFilter{}
		s.mu.Unlock()
	}
}

// Stats returns how many entries there are, expired ones included, and the
// bytes they and their tables take.
func (n *Index) Stats() (entries, bytes int64) {
	for i := range n.stripes {
		if s := n.stripes[i].Load(); s != nil {
			entries += s.entries.Load()
		}
	}
	return entries, n.bytes.Load()
}

// SetMaxBytes changes the maximum; zero or less empties and disables the
// cache. What is above a lower one is evicted before it returns.
func (n *Index) SetMaxBytes(maxBytes int64) {
	n.maxBytes.Store(max(maxBytes, 0))
	n.frequencies.Store(nil)
	if n.tryReserve(0) {
		return
	}
	// A few rounds of the hand are enough, unless readers keep using
	// everything. Tables do not become smaller; they start anew when they are
	// out of proportion.
	buckets := int64(0)
	for i := range n.tables {
		if t := n.tables[i].Load(); t != nil {
			buckets += int64(len(t.buckets))
		}
	}
	for range 2*stripeCount + 5*buckets {
		if n.tryReserve(0) {
			return
		} else if buckets*bucketBytes > n.maxBytes.Load()/2 {
			break
		}
		n.evict(int(n.hand.Add(1)%stripeCount), 0, n.now())
	}
	n.Clear()
}
