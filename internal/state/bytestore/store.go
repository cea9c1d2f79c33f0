package bytestore

import (
	"bytes"
	"sync"
	"sync/atomic"
	"time"
)

// Store is a cache of byte strings, bounded in bytes. All methods may be called concurrently.
type Store struct {
	geometry
	seeds
	now         func() time.Duration
	onEvict     func(Entry, Reason)
	onRenew     func(hash uint64)
	segments    []segment
	shardBitmap shardBitmap

	maxBytes  atomic.Int64
	limit     atomic.Int64    // of used: MaxBytes less the reserve
	used      atomic.Int64    // bytes charged
	inline    atomic.Int64    // bytes of all blocks
	external  [2]atomic.Int64 // bytes of extents, by ring
	layout    atomic.Pointer[layout]
	cursor    atomic.Uint64
	reserveMu sync.RWMutex                               // see charge
	limits    atomic.Pointer[map[uint32]*namespaceLimit] // replaced under limitMu, never changed

	limitMu  sync.Mutex // one SetSpaceLimit at a time; taken before a segment's lock
	resizeMu sync.Mutex // one SetMaxBytes at a time; taken before a segment's lock
	pool     pool       // its lock is taken after a segment's
}

// New returns an empty Store. Options out of range are moved into it, as Options says.
func New(o Options) *Store {
	if o.MaxBytes <= 0 {
		o.MaxBytes = DefaultMaxBytes
	}
	o.MaxBytes = max(o.MaxBytes, MinMaxBytes)
	s := &Store{
		geometry: newGeometry(o),
		seeds:    newSeeds(),
		now:      o.Now,
		onEvict:  o.OnEvict,
		onRenew:  o.OnRenew,
	}
	if s.now == nil {
		start := time.Now()
		s.now = func() time.Duration { return time.Since(start) }
	}
	s.segments = make([]segment, s.geometry.segments)
	s.shardBitmap = newShardBitmap(&s.geometry)
	n := s.clampMaxBytes(o.MaxBytes)
	lay := newLayout(&s.geometry, n)
	s.setLimit(n, lay)
	s.pool.reset(lay)
	for i := range s.segments {
		s.segments[i].id = i
		s.segments[i].layout = lay
		s.segments[i].split = newSplit()
	}
	return s
}

func (s *Store) setLimit(n int64, lay *layout) {
	s.layout.Store(lay)
	s.maxBytes.Store(n)
	s.limit.Store(n - lay.reserve(s.geometry.segments))
}

// shard brings a shard's number into range.
func (s *Store) shard(n uint16) uint16 {
	if int(n) >= s.shards {
		n = uint16(int(n) % s.shards)
	}
	return n
}

func (s *Store) segment(h uint64) *segment { return &s.segments[h>>s.segShift] }

// Read appends the value under k to dst and counts as a use. Without an entry it returns dst as it was. It allocates only
// to grow dst. A value that is found is not nil.
func (s *Store) Read(k Key, dst []byte) (value []byte, m Meta, ok bool) { return s.read(&k, dst, true) }

// Peek is Read without counting as a use, nor as a hit or a miss.
func (s *Store) Peek(k Key, dst []byte) (value []byte, m Meta, ok bool) {
	return s.read(&k, dst, false)
}

func (s *Store) read(k *Key, dst []byte, countRead bool) (_ []byte, m Meta, _ bool) {
	g, slot, r := s.lookup(k, countRead)
	if slot < 0 {
		g.mu.Unlock()
		return dst, m, false
	}
	r.readMeta(&m, g.ringOf(slot))
	return g.copyAndUnlock(r, dst), m, true
}

// A Brief is the part of a [Meta] that a hit needs.
type BriefMeta struct {
	Load    Timestamp // of the Version
	CodecID uint16
	Flags   uint8
}

// ReadBrief is Read for callers that need no more than a Brief. *b is zero when it is called.
func (s *Store) ReadBrief(k *Key, b *BriefMeta, dst []byte) ([]byte, bool) {
	g, slot, r := s.lookup(k, true)
	if slot < 0 {
		g.mu.Unlock()
		return dst, false
	}
	r.readBrief(b)
	return g.copyAndUnlock(r, dst), true
}

// Share is Read for callers that change nothing of the value: it copies none that has an allocation of its own. Others
// go into room, which is empty.
func (s *Store) ReadShared(k Key, buf []byte) ([]byte, Meta, bool) {
	g, slot, r := s.lookup(&k, true)
	defer g.mu.Unlock()
	if slot < 0 {
		return nil, Meta{}, false
	}
	v := g.value(r)
	if !r.external() {
		v = append(buf, v...)
	}
	return v, g.meta(r, g.ringOf(slot)), true
}

// View calls f with the value under k and counts as a use. It returns false, without a call, if there is none. The value
// is valid until f returns and must not be changed. f runs with a lock held: it must be quick and must not call the
// Store.
func (s *Store) View(k Key, f func(value []byte, m Meta)) bool {
	g, slot, r := s.lookup(&k, true)
	defer g.mu.Unlock()
	if slot < 0 {
		return false
	}
	f(g.value(r), g.meta(r, g.ringOf(slot)))
	return true
}

// Stat returns the metadata of the entry under k, without counting as a use. An expired entry counts as there until its
// room is needed; Old.Value is nil.
func (s *Store) Stat(k Key) Existing {
	g, slot, r := s.locate(&k)
	defer g.mu.Unlock()
	if slot < 0 {
		return Existing{}
	}
	return Existing{Meta: g.meta(r, g.ringOf(slot)), Exists: true, Expired: r.expired(s.now)}
}

// Put stores a value under k, whatever was there.
func (s *Store) Put(k Key, m Meta, value []byte) error {
	_, err := s.Apply(&k, &m, value, nil)
	return err
}

// Apply calls decide with what is stored under k and does what it says, all in one step that no other call for the key
// sees the middle of. With verdict Put it stores value and *m, which decide may change before it returns. decide
// is called once, unless there is an error; nil means Put. It runs with a lock held: it must be quick and must not
// call the Store. The Store keeps nothing of k, m and value.
//
// An entry that is overwritten keeps its Heat if that is greater than m's; a Put is not a use.
func (s *Store) Apply(k *Key, m *Meta, value []byte, decide func(old Existing) Action) (Action, error) {
	if shard := s.shard(k.Shard); shard != k.Shard {
		own := *k // the caller may share it
		own.Shard, k = shard, &own
	}
	d := &pendingPut{key: k, meta: m, value: value, klen: k.len(), frequency: min(m.Frequency, MaxFrequency)}
	if d.klen > MaxKeyBytes || int64(len(value)) > s.maxBytes.Load()/3 {
		return Keep, ErrTooLarge
	}
	if l := s.limitOf(k.Namespace); l != nil {
		if err := s.makeRoom(k.Namespace, l, s.segment(s.mix(k.Hash)), entryCost(d.klen+len(value))); err != nil {
			return Keep, err
		}
	}
	var data []byte    // key and value of an external record
	var reserved int64 // charged and not yet spent
	var g, other *segment
	var res reservation
	defer res.end()
	for {
		g, other = d.lock(s)
		need := g.plan(s, d)
		if need <= reserved && (data != nil || !d.external) {
			break
		}
		// Charge what the entry may need, and copy what is large, without the lock; what is left is given back.
		unlock(g, other)
		if need > s.limit.Load() {
			s.used.Add(-reserved)
			return Keep, ErrTooLarge
		}
		if need > reserved {
			if res.begin(&s.reserveMu); !s.acquire(g, need-reserved) {
				s.used.Add(-reserved)
				reserved, data = 0, nil
				if !res.upgrade() {
					return Keep, ErrTooLarge
				}
				continue
			}
			reserved = need
		}
		if d.external && data == nil {
			name := make([]byte, d.klen)
			k.copyTo(name)
			data = bytes.Join([][]byte{name, value}, nil) // which clears no memory before the copy
		}
	}
	defer func() {
		if reserved != 0 { // all writers share the count
			s.used.Add(-reserved)
		}
		unlock(g, other)
	}()
	action := Put
	if decide != nil {
		var o Existing
		if d.slot >= 0 {
			old := g.at(uint32(g.index.slots[d.slot]))
			old.readMeta(&o.Meta, d.ring)
			o.Value, o.Exists, o.Expired = g.value(old), true, old.expired(s.now)
		}
		action = decide(o)
	}
	switch action {
	case Put:
		g.store(s, d, data, &reserved)
	case Remove:
		if d.slot >= 0 {
			reserved += g.remove(s, d.slot, g.at(uint32(g.index.slots[d.slot])))
		}
	}
	return action, nil
}

// Remove deletes the entry under k. It returns whether there was one that had not expired.
func (s *Store) Remove(k Key) bool {
	g, slot, r := s.locate(&k)
	defer g.mu.Unlock()
	if slot < 0 {
		return false
	}
	live := !r.expired(s.now)
	s.used.Add(-g.remove(s, slot, r))
	return live
}

// Len returns the number of entries, expired ones that still are in place included.
func (s *Store) Len() int {
	return int(s.Stats().Entries)
}

// Bytes returns the memory that the Store has taken, never more than MaxBytes.
func (s *Store) Bytes() int64 {
	return s.used.Load()
}

// Stats describe a Store. The counts are sums over the segments, taken one after the other.
type Stats struct {
	Entries     int64  // expired ones that still are in place included
	Bytes       int64  // memory taken: records, index, ghosts and all
	MaxBytes    int64  // the bound in force
	Hits        uint64 // of Read, View and Get
	Misses      uint64
	Evictions   uint64
	Expirations uint64
}

// Stats returns the counts of the Store.
func (s *Store) Stats() Stats {
	st := Stats{Bytes: s.used.Load(), MaxBytes: s.maxBytes.Load()}
	for i := range s.segments {
		g := &s.segments[i]
		g.mu.Lock()
		st.Entries += int64(g.index.n)
		st.Hits += g.hits
		st.Misses += g.misses
		st.Evictions += g.namespaces.removedEvictions
		st.Expirations += g.namespaces.removedExpirations
		for j := range g.namespaces.list {
			st.Evictions += g.namespaces.list[j].evictions
			st.Expirations += g.namespaces.list[j].expirations
		}
		g.mu.Unlock()
	}
	return st
}
