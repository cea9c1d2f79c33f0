package near

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// A typedCache is a Cache whose methods take and return values instead of pointers.
type typedCache[V any] struct {
	*Cache
	scratch sync.Pool // of *V, so that the wrapper adds no allocation to Cache.Put
}

func newTyped[V any](maxBytes int64, now func() time.Duration) *typedCache[V] {
	n := &typedCache[V]{Cache: New(Config{Items: ItemsOf[V](), Now: now})}
	n.scratch.New = func() any { return new(V) }
	n.SetMaxBytes(maxBytes)
	return n
}

func (n *typedCache[V]) Put(hash uint64, key string, v V, gen uint64, c Copy) bool {
	p := n.scratch.Get().(*V)
	*p = v
	ok := n.Cache.Put(hash, key, p, gen, c)
	*p = *new(V)
	n.scratch.Put(p)
	return ok
}

func (n *typedCache[V]) Value(e *Entry) V { return *Value[V](e) }

func (n *typedCache[V]) Decode(e *Entry, decode func(uint16, []byte) (V, int, error)) *Entry {
	return n.Cache.Decode(e, func(codecID uint16, data []byte, v any) (size int, err error) {
		*v.(*V), size, err = decode(codecID, data)
		return size, err
	})
}

// get returns the value for key, unless it is absent or has expired.
func (n *typedCache[V]) get(hash uint64, key string, recent time.Duration) (v V, ok bool) {
	if e, _ := n.Find(hash, key); e != nil && !n.Expired(e, recent) {
		return n.Value(e), true
	}
	return v, false
}

// read calls get with the current time.
func (n *typedCache[V]) read(hash uint64, key string) (V, bool) { return n.get(hash, key, n.Now()) }

// add puts a value using the key's current generation.
func (n *typedCache[V]) add(hash uint64, key string, v V, size int) bool {
	return n.Put(hash, key, v, n.Generation(hash), Copy{Size: size})
}

// checkNear verifies that the counters of n match its contents. The cache must
// not be in concurrent use.
func checkNear[V any](t *testing.T, n *typedCache[V]) {
	t.Helper()
	var entries, bytes, probation int64
	for i := range n.tables {
		nt := n.tables[i].Load()
		if nt == nil {
			continue
		}
		bytes += int64(len(nt.buckets)) * bucketBytes
		inStripe := int64(0)
		for j := range nt.buckets {
			b := &nt.buckets[j]
			for w := range b.ways {
				e := b.ways[w].Load()
				require.Equal(t, e != nil, b.tags.Load()>>(8*w)&0xff != 0)
				if e == nil {
					continue
				}
				mixed := mixHash(e.hash)
				require.Equal(t, i, int(mixed>>58))
				require.Same(t, b, nt.bucket(mixed))
				require.NotZero(t, matchTag(b.tags.Load(), tagOf(mixed))&(0x80<<(8*w)))
				inStripe++
				bytes += e.cost()
				if e.ticket != 0 {
					probation += e.cost()
				}
			}
		}
		require.Equal(t, inStripe, n.stripes[i].Load().entries.Load())
		entries += inStripe
	}
	gotEntries, gotBytes := n.Stats()
	require.Equal(t, entries, gotEntries)
	require.Equal(t, bytes, gotBytes)
	require.Equal(t, probation, n.probationBytes.Load())
	require.LessOrEqual(t, bytes, n.maxBytes.Load())
}

func TestNearGenerations(t *testing.T) {
	const h, key = 42, "k"
	other := uint64(h + 1) // hash in a different stripe
	for _, c := range []struct {
		name      string
		between   func(n *typedCache[string]) // runs between Generation and Put
		installed bool
	}{
		{"nothing", func(*typedCache[string]) {}, true},
		{"drop", func(n *typedCache[string]) { n.drop(h, key, 0) }, false},
		{"drop of a key with the same hash", func(n *typedCache[string]) { n.drop(h, "other", 0) }, false},
		{"drop of another key", func(n *typedCache[string]) { n.drop(other, "other", 0) }, true},
		{"clear", func(n *typedCache[string]) { n.Clear() }, false},
		{"another put", func(n *typedCache[string]) { n.add(h, key, "newer", 5) }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			for _, present := range []bool{false, true} {
				n := newTyped[string](1<<20, stoppedClock)
				if present {
					require.True(t, n.add(h, key, "before", 6))
				}
				gen := n.Generation(h)
				c.between(n)
				require.Equal(t, c.installed, n.Put(h, key, "v", gen, Copy{Size: 1}))
				v, _ := n.read(h, key)
				require.Equal(t, c.installed, v == "v")
				checkNear(t, n)
			}
		})
	}
}

func TestNearPutWithoutGeneration(t *testing.T) {
	n := newTyped[string](1<<20, stoppedClock)
	require.False(t, n.Put(1, "a", "v", 0, Copy{Size: 1}))
	n.drop(1, "a", 0)
	n.Clear()
	for i := range n.stripes {
		require.Nil(t, n.stripes[i].Load(), "an unused cache is small")
	}
	n.Generation(1)
	require.False(t, n.Put(1, "a", "v", 0, Copy{Size: 1}))
}

func TestNearDisabled(t *testing.T) {
	for _, size := range []int64{0, -1} {
		n := newTyped[string](size, stoppedClock)
		gen := n.Generation(1)
		require.False(t, n.Put(1, "a", "v", gen, Copy{Size: 1}))
		n.SetMaxBytes(1 << 20)
		n.Generation(2)
		require.False(t, n.Put(1, "a", "v", gen, Copy{Size: 1}), "generation obtained while the cache was disabled")
		require.True(t, n.add(1, "a", "v", 1))
		n.SetMaxBytes(size)
		_, ok := n.read(1, "a")
		require.False(t, ok)
		entries, bytes := n.Stats()
		require.Zero(t, entries)
		require.Zero(t, bytes)
		require.False(t, n.add(1, "a", "v", 1))
	}
}

func TestNearExpiry(t *testing.T) {
	var clock atomic.Int64
	n := newTyped[string](1<<20, func() time.Duration { return time.Duration(clock.Load()) })
	clock.Store(100)
	require.False(t, n.Put(1, "a", "v", n.Generation(1), Copy{Size: 1, Expires: 100}), "expired already")
	require.True(t, n.Put(1, "a", "v", n.Generation(1), Copy{Size: 1, Expires: 101}))
	require.True(t, n.Put(2, "b", "w", n.Generation(2), Copy{Size: 1}))
	_, ok := n.read(1, "a")
	require.True(t, ok)
	clock.Store(101)
	_, ok = n.read(1, "a")
	require.False(t, ok)
	_, ok = n.read(2, "b")
	require.True(t, ok)
	require.True(t, n.Put(1, "a", "again", n.Generation(1), Copy{Size: 1, Expires: 200}))
	v, ok := n.read(1, "a")
	require.True(t, ok)
	require.Equal(t, "again", v)
	checkNear(t, n)
}

// Keys with the same hash share a bucket, which holds seven entries.
func TestNearHashCollisions(t *testing.T) {
	n := newTyped[int](1<<20, stoppedClock)
	for i := range 20 {
		n.add(7, strconv.Itoa(i), i, 8)
		checkNear(t, n)
	}
	found := 0
	for i := range 20 {
		if v, ok := n.read(7, strconv.Itoa(i)); ok {
			require.Equal(t, i, v)
			found++
		}
	}
	require.Equal(t, wayCount, found)
	for i := range 20 {
		n.drop(7, strconv.Itoa(i), 0)
		_, ok := n.read(7, strconv.Itoa(i))
		require.False(t, ok)
	}
	entries, _ := n.Stats()
	require.Zero(t, entries)
	checkNear(t, n)
}

// TestNearModel runs random operations against the cache and a map. The cache
// may evict keys, but every value it returns must match the map.
func TestNearModel(t *testing.T) {
	type pending struct {
		key     int
		value   int
		token   uint64
		expires time.Duration
	}
	type held struct {
		value   int
		expires time.Duration
	}
	seeds := uint64(36)
	if !long.FullScale() {
		seeds = 9
	}
	for seed := range seeds {
		r := rand.New(rand.NewPCG(seed, 7))
		now := time.Duration(1)
		keys := []int{3, 50, 2000}[seed%3]
		hashes := []uint64{1, 40, 1 << 60}[seed/3%3]
		hash := func(k int) uint64 { return uint64(k) * 0x9fb21c651e98df25 % hashes }
		n := newTyped[int](int64(8<<10+r.IntN(100<<10)), func() time.Duration { return now })
		model := map[int]held{}
		var open []pending
		for op := range 8000 {
			k := r.IntN(keys)
			key := strconv.Itoa(k)
			switch p := r.IntN(1000); {
			case p < 400:
				v, ok := n.read(hash(k), key)
				m, has := model[k]
				if ok && (!has || m.value != v || (m.expires != 0 && now >= m.expires)) {
					t.Fatalf("seed %d op %d: got %d for key %d, the model has %v %v", seed, op, v, k, m, has)
				}
			case p < 650:
				pend := pending{key: k, value: op, token: n.Generation(hash(k))}
				if r.IntN(3) == 0 {
					pend.expires = now + time.Duration(r.IntN(500))
				}
				open = append(open, pend)
			case p < 880:
				if len(open) == 0 {
					continue
				}
				i := r.IntN(len(open))
				o := open[i]
				open = append(open[:i], open[i+1:]...)
				c := Copy{Size: r.IntN(800), Expires: o.expires}
				if n.Put(hash(o.key), strconv.Itoa(o.key), o.value, o.token, c) {
					require.False(t, o.expires != 0 && now >= o.expires)
					require.GreaterOrEqual(t, o.key, 0, "put after a drop")
					model[o.key] = held{o.value, o.expires}
				}
			case p < 990:
				if r.IntN(2) == 0 {
					n.drop(hash(k), key, 0)
				} else {
					n.drop(hash(k), key, 0)
				}
				delete(model, k)
				kept := open[:0]
				for _, o := range open {
					if o.key != k {
						kept = append(kept, o)
					} else if n.Put(hash(k), key, o.value, o.token, Copy{Size: 1}) {
						t.Fatalf("seed %d op %d: Put accepted a generation from before the drop", seed, op)
					}
				}
				open = kept
			case p < 994:
				n.Clear()
				clear(model)
				for _, o := range open {
					require.False(t, n.Put(hash(o.key), strconv.Itoa(o.key), o.value, o.token, Copy{Size: 1}))
				}
				open = nil
			case p < 996:
				n.SetMaxBytes(int64(r.IntN(120 << 10)))
			default:
				now += time.Duration(r.IntN(300))
			}
			if op%200 == 0 {
				checkNear(t, n)
			}
			if n.bytes.Load() > n.maxBytes.Load() {
				t.Fatalf("seed %d op %d: %d bytes", seed, op, n.bytes.Load())
			}
		}
	}
}

// TestNearStress runs writers that increment a key's value and then invalidate
// the key. Readers must never see a value older than the last completed
// invalidation.
func TestNearStress(t *testing.T) {
	long.Medium(t)
	for _, c := range []struct {
		name     string
		keys     int
		hashes   uint64
		maxBytes int64
	}{
		{"one key", 1, 1 << 60, 1 << 20},
		{"few keys, one hash", 4, 1, 1 << 20},
		{"a stripe that grows", 300, 1 << 60, 1 << 20},
		{"evicting", 400, 1 << 60, 24 << 10},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newTyped[uint64](c.maxBytes, stoppedClock)
			// Put all keys in one stripe to maximize contention.
			names := make([]string, c.keys)
			hashes := make([]uint64, c.keys)
			for i, h := 0, uint64(1); i < c.keys; h++ {
				if hash := h * 0xd6e8feb86659fd93 % c.hashes; c.hashes == 1 || mixHash(hash)>>58 == 5 {
					names[i] = "key" + strconv.Itoa(i)
					hashes[i] = hash
					i++
				}
			}
			stored := make([]atomic.Uint64, c.keys)      // current value of each key
			invalidated := make([]atomic.Uint64, c.keys) // value at the last completed drop
			deadline := time.Now().Add(700 * time.Millisecond)
			if !long.FullScale() {
				deadline = time.Now().Add(250 * time.Millisecond)
			}
			var stop atomic.Bool
			var hits, puts atomic.Int64
			var wg sync.WaitGroup
			for g := range 2 {
				wg.Go(func() { // writer
					r := rand.New(rand.NewPCG(uint64(g), 1))
					for !stop.Load() {
						k := r.IntN(c.keys)
						v := stored[k].Add(1)
						if v%2 == 0 {
							n.drop(hashes[k], names[k], 0)
						} else {
							n.drop(hashes[k], names[k], 0)
						}
						for f := invalidated[k].Load(); f < v && !invalidated[k].CompareAndSwap(f, v); {
							f = invalidated[k].Load()
						}
						if r.IntN(3) == 0 {
							runtime.Gosched()
						}
					}
				})
				wg.Go(func() { // reader
					r := rand.New(rand.NewPCG(uint64(g), 2))
					for !stop.Load() {
						k := r.IntN(c.keys)
						minValue := invalidated[k].Load()
						if v, ok := n.read(hashes[k], names[k]); ok {
							hits.Add(1)
							if v < minValue {
								stop.Store(true)
								t.Errorf("key %d: read stale value %d, want at least %d", k, v, minValue)
							}
							continue
						}
						gen := n.Generation(hashes[k])
						v := stored[k].Load()
						if r.IntN(4) == 0 {
							runtime.Gosched()
						}
						if n.Put(hashes[k], names[k], v, gen, Copy{Size: 8}) {
							puts.Add(1)
						}
					}
				})
			}
			wg.Go(func() { // monitors the size and clears the cache
				for i := 0; !stop.Load(); i++ {
					if b := n.bytes.Load(); b > c.maxBytes {
						stop.Store(true)
						t.Errorf("%d bytes", b)
					}
					if i%64 == 0 {
						n.Clear() // forces the table to grow again
					}
					n.Stats()
					time.Sleep(200 * time.Microsecond)
					if time.Now().After(deadline) {
						stop.Store(true)
					}
				}
			})
			wg.Wait()
			checkNear(t, n)
			require.NotZero(t, hits.Load())
			require.NotZero(t, puts.Load())
		})
	}
}

// TestNearBounds checks that the size stays within the limit during concurrent
// puts and calls to SetMaxBytes.
func TestNearBounds(t *testing.T) {
	const limit = 200 << 10
	n := newTyped[[]byte](limit, stoppedClock)
	var stop atomic.Bool
	var wg sync.WaitGroup
	for g := range 3 {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(uint64(g), 3))
			for range 20_000 {
				k := uint64(r.IntN(5000))
				n.add(k, strconv.FormatUint(k, 10), nil, r.IntN(4000))
				if r.IntN(10) == 0 {
					n.drop(k, strconv.FormatUint(k, 10), 0)
				}
			}
		})
	}
	done := make(chan struct{})
	go func() { wg.Wait(); close(done) }()
	go func() {
		defer stop.Store(true)
		for i := int64(1); ; i++ {
			select {
			case <-done:
				return
			default:
				n.SetMaxBytes(limit / (i%4 + 1))
				runtime.Gosched()
			}
		}
	}()
	for !stop.Load() {
		if b := n.bytes.Load(); b > limit || b < 0 {
			t.Errorf("%d bytes", b)
			break
		}
	}
	<-done
	for !stop.Load() {
		runtime.Gosched()
	}
	n.SetMaxBytes(n.maxBytes.Load())
	checkNear(t, n)
	n.Clear()
	checkNear(t, n)
	require.Zero(t, n.bytes.Load())
	require.Zero(t, n.probationBytes.Load())
}

func TestNearRejectsOversizedValues(t *testing.T) {
	n := newTyped[[]byte](64<<10, stoppedClock)
	require.True(t, n.add(1, "a", nil, 7<<10))
	require.False(t, n.add(2, "b", nil, 8<<10))
	require.False(t, n.add(2, "b", nil, int(^uint(0)>>1)))
	require.False(t, n.add(2, "b", nil, -1))
	checkNear(t, n)
}

// Lowering the limit slightly evicts only some entries. The counters stay
// consistent when it is lowered drastically.
func TestNearSetMaxBytes(t *testing.T) {
	n := newTyped[[]byte](1<<20, stoppedClock)
	for _, k := range testKeys(2000) {
		n.add(k.hash, k.key, nil, 200)
	}
	before, bytes := n.Stats()
	n.SetMaxBytes(bytes * 9 / 10)
	checkNear(t, n)
	after, _ := n.Stats()
	require.Less(t, after, before)
	require.Greater(t, after, before*3/4)
	n.SetMaxBytes(2000)
	checkNear(t, n)
}

// Nearly all entries are retained as long as the cache is below capacity.
func TestNearKeepsEntriesBelowCapacity(t *testing.T) {
	long.Medium(t)
	n := newTyped[[]byte](64<<20, stoppedClock)
	keys := testKeys(50_000)
	for _, k := range keys {
		n.add(k.hash, k.key, nil, 128)
	}
	found := 0
	for _, k := range keys {
		if _, ok := n.read(k.hash, k.key); ok {
			found++
		}
	}
	require.Greater(t, found, len(keys)*99/100)
	checkNear(t, n)
	_, bytes := n.Stats()
	require.Less(t, bytes/int64(found), n.entryCost+16+128+64, "tables take at most 64 bytes an entry")
}

// A scan that is many times larger than the capacity does not evict the hot
// keys.
func TestNearScanResistance(t *testing.T) {
	n := newTyped[int](256<<10, stoppedClock)
	hot := testKeys(500)
	scanned := testKeys(50_000)[500:]
	use := func(k testKey) bool {
		_, ok := n.read(k.hash, k.key)
		if !ok {
			n.add(k.hash, k.key, 1, 64)
		}
		return ok
	}
	for range 3 {
		for _, k := range hot {
			use(k)
		}
	}
	for _, k := range scanned {
		use(k)
	}
	found := 0
	for _, k := range hot {
		if _, ok := n.read(k.hash, k.key); ok {
			found++
		}
	}
	require.Greater(t, found, len(hot)*95/100)
	checkNear(t, n)
}

// Repeatedly adding and invalidating keys does not grow the probation queue.
func TestNearQueueIsBounded(t *testing.T) {
	n := newTyped[int](1<<20, stoppedClock)
	for i := range 20_000 {
		key := strconv.Itoa(i % 10)
		n.add(uint64(i%10), key, i, 8)
		n.drop(uint64(i%10), key, 0)
		// Reset the ghost filter so that the key does not skip probation.
		n.stripes[mixHash(uint64(i%10))>>58].Load().ghosts = ghostFilter{}
	}
	for i := range n.stripes {
		if s := n.stripes[i].Load(); s != nil {
			require.LessOrEqual(t, cap(s.queue), 16)
		}
	}
	checkNear(t, n)
}

// Removed values can be garbage collected, and an entry does not retain a
// larger string of which its key is a substring.
func TestNearReleasesRemovedValues(t *testing.T) {
	n := newTyped[*[64]byte](1<<20, stoppedClock)
	var refs []weak.Pointer[[64]byte]
	for i := range 3 {
		v := new([64]byte)
		refs = append(refs, weak.Make(v))
		require.True(t, n.add(uint64(i), "k", v, 64))
	}
	n.drop(0, "k", 0)
	n.drop(1, "k", 0)
	n.add(2, "k", nil, 64)
	runtime.GC()
	for i, ref := range refs {
		require.Nil(t, ref.Value(), i)
	}
	runtime.KeepAlive(n)

	large := fmt.Sprintf("%01000d", 7)
	var e Entry
	e.setKey(1, large[:100])
	require.NotSame(t, unsafe.StringData(large), unsafe.StringData(e.long))
}

func TestNearAllocations(t *testing.T) {
	n := newTyped[[]byte](1<<20, stoppedClock)
	key := "a key of more than thirty-two bytes, absent or not"
	require.True(t, n.add(1, key, []byte("v"), 1))
	for name, f := range map[string]func(){
		"get":          func() { n.read(1, key) },
		"get, absent":  func() { n.read(2, key) },
		"token":        func() { n.Generation(1) },
		"drop, absent": func() { n.drop(2, key, 0) },
		"put, stale":   func() { n.Put(1, key, nil, 0, Copy{Size: 1}) },
	} {
		require.Zero(t, testing.AllocsPerRun(100, f), name)
	}
	n.add(3, key, nil, 1)
	require.LessOrEqual(t, testing.AllocsPerRun(100, func() { n.add(3, key, nil, 1) }), 2.0)
}
