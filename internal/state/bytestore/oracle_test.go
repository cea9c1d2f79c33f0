package bytestore

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// An oracle applies the same operations to a Store and to a map. OnEvict
// reports every eviction and expiry, so the map predicts the contents of the
// Store exactly.
type oracle struct {
	t       testing.TB
	s       *Store
	now     time.Duration
	mask    uint64 // hash mask; fewer bits cause more collisions
	names   int
	maxSize int
	entries map[string]*oracleEntry
	evicted int
	clock   uint64
}

type oracleEntry struct {
	key   Key
	meta  Meta
	value []byte
}

func newOracle(t testing.TB, o Options, mask uint64, names, maxSize int) *oracle {
	m := &oracle{t: t, mask: mask, names: names, maxSize: maxSize, entries: map[string]*oracleEntry{}, now: time.Hour}
	o.Now = func() time.Duration { return m.now }
	o.TombstoneFlag = 1
	o.IsSpare = func(shard int) bool { return (uint64(shard)+m.clock/1000)%2 == 0 }
	o.OnEvict = func(e Entry, reason Reason) {
		m.evicted++
		h := m.entries[id(e.Key)]
		require.NotNil(t, h, "OnEvict called for an unknown entry")
		require.Equal(t, h.key.Hash, e.Hash)
		require.Equal(t, h.key.Shard, e.Shard)
		require.Equal(t, h.meta.Version, e.Version)
		require.Equal(t, h.meta.Flags, e.Flags)
		require.True(t, bytes.Equal(h.value, e.Value))
		require.Equal(t, m.expired(h), reason == Expired)
		delete(m.entries, id(e.Key))
	}
	m.s = New(o)
	return m
}

func id(k Key) string { return fmt.Sprint(k.Namespace, "/", k.String()) }

func (m *oracle) expired(h *oracleEntry) bool {
	return h.meta.Expires != 0 && m.now >= max(h.meta.Expires, 0)
}

func (m *oracle) key(rng *rand.Rand) Key {
	n := rng.IntN(m.names)
	k := Key{Namespace: uint32(n % 3), Name: fmt.Sprintf("%0*d", n%40, n)}
	if n == 0 {
		k.Name = ""
	}
	k.Hash = mix(uint64(n)*0x9e3779b97f4a7c15+1) & m.mask
	k.Shard = uint16(n % m.s.shards)
	if n%2 == 0 {
		k.Bytes = []byte(k.Name)
		k.Name = ""
	}
	return k
}

func (m *oracle) randomEntry(rng *rand.Rand) (Meta, []byte) {
	var meta Meta
	meta.Flags = uint8(rng.Uint32())
	meta.CodecID = uint16(rng.Uint32())
	m.clock++
	stamp := m.clock
	if rng.IntN(4) == 0 {
		stamp = rng.Uint64N(stamp) + 1
	}
	if n := rng.IntN(4); n > 0 {
		binary.BigEndian.PutUint64(meta.Version.Write[:], stamp)
		meta.Version.Load = meta.Version.Write
		if n == 1 {
			meta.Version.Load[15] = 1
		}
	}
	switch rng.IntN(4) {
	case 0:
		meta.Expires = m.now + time.Duration(rng.IntN(5000))*time.Millisecond
		if rng.IntN(2) == 0 {
			meta.Idle = 1 + uint32(rng.IntN(5000))
			if rng.IntN(2) == 0 {
				meta.MaxExpires = time.Duration(
					max(m.now, meta.Expires)/time.Millisecond+time.Duration(rng.IntN(10000))+1,
				) * time.Millisecond
			}
		}
	case 1:
		if rng.IntN(10) == 0 {
			meta.Expires = -1
		}
	}
	if rng.IntN(8) == 0 {
		meta.Frequency = uint8(rng.IntN(MaxFrequency + 3))
	}
	size := rng.IntN(100)
	switch rng.IntN(20) {
	case 0:
		size = rng.IntN(m.maxSize)
	case 1:
		size = rng.IntN(m.maxSize/10 + 1)
	}
	v := make([]byte, size)
	for i := range v {
		v[i] = byte(m.clock) + byte(i)
	}
	return meta, v
}

func (m *oracle) put(k Key, meta Meta, v []byte) {
	meta.Frequency = 0
	if meta.Expires > 0 {
		meta.Expires = (meta.Expires + time.Millisecond - 1) / time.Millisecond * time.Millisecond
	} else if meta.Expires < 0 {
		meta.Expires = -1
	}
	k.Bytes = slices.Clone(k.Bytes)
	m.entries[id(k)] = &oracleEntry{k, meta, v}
}

// read models the effect of a read on an entry's idle timeout. The expiry moves
// only by at least 1/steps of the timeout, or by any amount if steps is 0.
func (m *oracle) read(k Key, steps uint32) {
	h := m.entries[id(k)]
	if h == nil || h.meta.Idle == 0 || m.expired(h) {
		return
	}
	now := (m.now + time.Millisecond - 1) / time.Millisecond * time.Millisecond
	until := now + time.Duration(h.meta.Idle)*time.Millisecond
	if last := h.meta.MaxExpires; last != 0 && until >= last {
		until = last
		steps = 0
	}
	if steps == 0 || until-h.meta.Expires >= time.Duration(h.meta.Idle/steps)*time.Millisecond {
		h.meta.Expires = max(h.meta.Expires, until)
	}
}

func (m *oracle) requireEqual(h *oracleEntry, meta Meta, v []byte) {
	meta.Frequency = 0
	require.Equal(m.t, h.meta, meta)
	if !bytes.Equal(h.value, v) {
		require.Fail(m.t, "wrong value", "%d bytes, want %d", len(v), len(h.value))
	}
}

func (m *oracle) step(rng *rand.Rand) {
	t := m.t
	s := m.s
	k := m.key(rng)
	switch op := rng.IntN(100); {
	case op < 30:
		meta, v := m.randomEntry(rng)
		if err := s.Put(k, meta, v); err != nil {
			require.Equal(t, ErrTooLarge, err)
			return
		}
		m.put(k, meta, v)
	case op < 40:
		meta, v := m.randomEntry(rng)
		found, stored, err := s.putIfNewer(k, meta, v)
		if err != nil {
			require.Equal(t, ErrTooLarge, err)
			return
		}
		// This is the entry that putIfNewer saw, because evictions happen
		// before it decides.
		h := m.entries[id(k)]
		if h != nil {
			require.Equal(t, h.meta.Version, found)
			require.Equal(t, h.meta.Version.Compare(meta.Version) < 0, stored)
		} else {
			require.True(t, stored)
			require.Equal(t, Version{}, found)
		}
		if stored {
			m.put(k, meta, v)
		}
	case op < 47:
		meta, v := m.randomEntry(rng)
		want := Action(rng.IntN(3))
		changed := meta
		changed.Flags = 77
		changed.Version.Load[3] = 9
		calls := 0
		got, err := s.Apply(&k, &meta, v, func(old Existing) Action {
			calls++
			h := m.entries[id(k)]
			require.Equal(t, h != nil, old.Exists)
			if h != nil {
				m.requireEqual(h, old.Meta, old.Value)
				require.Equal(t, m.expired(h), old.Expired)
			}
			meta = changed
			return want
		})
		if err != nil {
			require.Equal(t, ErrTooLarge, err)
			require.Zero(t, calls)
			return
		}
		require.Equal(t, 1, calls)
		require.Equal(t, want, got)
		switch want {
		case Put:
			m.put(k, changed, v)
		case Remove:
			delete(m.entries, id(k))
		}
	case op < 80:
		prefix := []byte("prefix")
		read := s.Read
		if op%2 == 0 {
			read = s.Peek
		} else {
			m.read(k, renewSteps)
		}
		v, meta, ok := read(k, prefix)
		require.Equal(t, "prefix", string(v[:6]))
		m.compare(k, ok, meta, v[6:])
	case op < 83:
		var meta Meta
		var v []byte
		m.read(k, renewSteps)
		ok := s.View(k, func(value []byte, found Meta) {
			meta = found
			v = bytes.Clone(value)
		})
		m.compare(k, ok, meta, v)
	case op < 86:
		h := m.entries[id(k)]
		old := s.Stat(k)
		require.Equal(t, h != nil, old.Exists)
		if h != nil {
			require.Equal(t, m.expired(h), old.Expired)
		}
		// With hash collisions, TouchHash would also affect other entries.
		if m.mask == math.MaxUint64 {
			require.Equal(t, h != nil && !m.expired(h), s.TouchHash(k.Hash))
		}
	case op < 93:
		h := m.entries[id(k)]
		require.Equal(t, h != nil && !m.expired(h), s.Remove(k))
		delete(m.entries, id(k))
	case op < 96:
		m.now += time.Duration(rng.IntN(400)-100) * time.Millisecond
	case op < 98:
		m.bulkOp(rng, k)
	}
	if s.Bytes() > s.maxBytes.Load() {
		require.Fail(t, "memory limit exceeded")
	}
}

func (m *oracle) compare(k Key, ok bool, meta Meta, v []byte) {
	h := m.entries[id(k)]
	require.Equal(m.t, h != nil && !m.expired(h), ok)
	if ok {
		m.requireEqual(h, meta, v)
	}
}

// bulkOp occasionally runs an operation that affects a whole shard, a namespace
// or the Store.
func (m *oracle) bulkOp(rng *rand.Rand, k Key) {
	t := m.t
	s := m.s
	if rng.IntN(20) != 0 {
		return
	}
	match := func(f func(h *oracleEntry) bool) map[string]*oracleEntry {
		out := map[string]*oracleEntry{}
		for name, h := range m.entries {
			if f(h) {
				out[name] = h
			}
		}
		return out
	}
	remove := func(which map[string]*oracleEntry) int {
		for name := range which {
			delete(m.entries, name)
		}
		return len(which)
	}
	inShard := func(h *oracleEntry) bool { return h.key.Shard == k.Shard }
	switch rng.IntN(7) {
	case 0:
		n := s.DropShard(k.Shard)
		require.Equal(t, remove(match(inShard)), n)
	case 1:
		n := s.Clear(k.Shard, k.Namespace)
		require.Equal(
			t,
			remove(match(func(h *oracleEntry) bool { return inShard(h) && h.key.Namespace == k.Namespace })),
			n,
		)
	case 2:
		n := s.RemoveIf(k.Shard, func(e Entry) bool {
			h := m.entries[id(e.Key)]
			require.NotNil(t, h)
			m.requireEqual(h, e.Meta, e.Value)
			return e.Flags%2 == 0
		})
		require.Equal(t, remove(match(func(h *oracleEntry) bool { return inShard(h) && h.meta.Flags%2 == 0 })), n)
	case 3:
		want := match(func(h *oracleEntry) bool { return inShard(h) && !m.expired(h) })
		frequency := uint8(MaxFrequency)
		for it := s.Iterate(k.Shard); it.Next(); {
			e := it.Entry()
			h := want[id(e.Key)]
			require.NotNil(t, h, "%s", id(e.Key))
			m.requireEqual(h, e.Meta, e.Value)
			require.LessOrEqual(t, e.Frequency, frequency)
			frequency = e.Frequency
			delete(want, id(e.Key))
		}
		require.Empty(t, want)
	case 4:
		s.DemoteSpares(k.Shard)
		s.EvictSparesFor(k.Namespace, 1000)
		before := s.Stats().MaxBytes
		n := before * int64(rng.IntN(12)+1) / 6
		s.SetMaxBytes(min(n, 4<<20))
		require.LessOrEqual(t, s.Bytes(), s.maxBytes.Load())
	case 5:
		n := int64(rng.IntN(3)) * s.maxBytes.Load() / 8
		s.SetNamespaceLimit(k.Namespace, n)
		if n > 0 {
			require.LessOrEqual(t, s.NamespaceStats(k.Namespace).Bytes, n)
		}
	case 6:
		st := s.NamespaceStats(k.Namespace)
		require.EqualValues(
			t,
			len(match(func(h *oracleEntry) bool { return h.key.Namespace == k.Namespace })),
			st.Entries,
		)
		require.Equal(t, len(m.entries), s.Len())
		check(t, s)
	}
}

func TestModel(t *testing.T) {
	long.Medium(t)
	for _, c := range []struct {
		o              Options
		mask           uint64
		names, maxSize int
	}{
		{Options{MaxBytes: 1 << 10}, ^uint64(0), 500, 500},
		{Options{MaxBytes: 64 << 10, Shards: 5}, ^uint64(0), 3000, 2000},
		{Options{MaxBytes: 64 << 10, Shards: 700}, ^uint64(0), 3000, 40 << 10},
		{Options{MaxBytes: 256 << 10, Shards: 4, Segments: 8}, ^uint64(0), 10_000, 70 << 10},
		{Options{MaxBytes: 1 << 20, Shards: 3}, ^uint64(0), 20_000, 100 << 10},
		{Options{MaxBytes: 2 << 20, Shards: 4096, Segments: 3}, ^uint64(0), 20_000, 200 << 10},
		{Options{MaxBytes: 64 << 10, Shards: 3}, 0, 300, 1000},
		{Options{MaxBytes: 64 << 10, Shards: 3}, 7 << 20, 1000, 1000},
		{Options{MaxBytes: 256 << 10, Shards: 16, Segments: 4}, 0xff, 4000, 9000},
	} {
		t.Run(fmt.Sprintf("%d/%d/%d/%x", c.o.MaxBytes, c.o.Shards, c.o.Segments, c.mask), func(t *testing.T) {
			t.Parallel()
			m := newOracle(t, c.o, c.mask, c.names, c.maxSize)
			rng := rand.New(rand.NewPCG(1, uint64(c.o.MaxBytes)))
			steps := 100_000
			if !long.FullScale() {
				steps = 20_000
			}
			for i := range steps {
				m.step(rng)
				if i%10_000 == 0 {
					check(t, m.s)
				}
			}
			check(t, m.s)
			require.Greater(t, m.evicted, 50)
		})
	}
}

// FuzzStore runs the oracle with random numbers supplied by the fuzzer.
func FuzzStore(f *testing.F) {
	f.Add(uint64(1), uint16(0), []byte("any bytes will do, they choose the steps"))
	f.Add(uint64(2), uint16(0xffff), bytes.Repeat([]byte{0, 200, 130, 7}, 400))
	f.Fuzz(func(t *testing.T, seed uint64, mask uint16, data []byte) {
		rng := rand.New(&byteSource{data: data, rest: rand.NewPCG(seed, 1)})
		o := Options{MaxBytes: 8<<10 + int64(seed%64)<<12, Shards: int(seed%7) + 1, Segments: 1 << (seed % 3)}
		m := newOracle(t, o, uint64(mask)<<40|uint64(mask), 400, 20_000)
		for range min(len(data)/4+10, 4000) {
			m.step(rng)
		}
		check(t, m.s)
	})
}

// byteSource is a rand.Source that derives its numbers from data, and falls
// back to rest when data is exhausted.
type byteSource struct {
	data []byte
	rest rand.Source
}

func (s *byteSource) Uint64() uint64 {
	if len(s.data) == 0 {
		return s.rest.Uint64()
	}
	n := uint64(s.data[0])
	s.data = s.data[1:]
	// Repeat the byte so that it affects both the high and the low bits.
	return n<<56 | n<<48 | n<<24 | n
}
