package bytestore

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// The first keys of the disjoint key ranges that the aging tests use.
const (
	oldKeys = iota << 28
	newKeys
	absentKeys
	filledKeys
)

// A fullStore is a Store that was filled with entries that have all been read.
type fullStore struct {
	storeModel
	old      []int // keys that the Store held once it was full
	capacity int   // len(old)
}

// newFullStore fills a Store and reads each entry the given number of times.
func newFullStore(maxBytes int64, valueBytes, reads int) *fullStore {
	f := &fullStore{s: New(Options{MaxBytes: maxBytes}), value: make([]byte, valueBytes)}
	// Use fixed hash seeds, because the share of surviving entries varies with the seeds.
	f.s.xor = 0
	f.s.factor = 0xbf58476d1ce4e5b9 // as in splitmix64
	n := int(maxBytes) / valueBytes
	for i := range n {
		f.put(oldKeys+i, Meta{})
	}
	for i := range n {
		if k := oldKeys + i; f.count(k, 1) == 1 {
			f.old = append(f.old, k)
		}
	}
	f.readOld(reads)
	f.capacity = len(f.old)
	return f
}

// readOld reads each old entry the given number of times.
func (f *fullStore) readOld(times int) {
	for _, k := range f.old {
		for range times {
			f.read(k)
		}
	}
}

func (f *fullStore) keyOf(k int) Key {
	binary.LittleEndian.PutUint64(f.key[:], uint64(k))
	return Key{Hash: uint64(k), Bytes: f.key[:]}
}

func (f *fullStore) put(k int, m Meta) {
	if err := f.s.Put(f.keyOf(k), m, f.value); err != nil {
		panic(err)
	}
}

func (f *fullStore) read(k int) bool { return f.s.View(f.keyOf(k), func([]byte, Meta) {}) }

// count returns how many of the n keys that start at first are stored. It does
// not count as a read.
func (f *fullStore) count(first, n int) (stored int) {
	for i := range n {
		if f.s.Stat(f.keyOf(first + i)).Exists {
			stored++
		}
	}
	return stored
}

// flood writes ten cache sizes of new keys. It calls after, if not nil, with
// the index of each key that it has written.
func (f *fullStore) flood(after func(i int)) {
	for i := range 10 * f.capacity {
		f.put(newKeys+i, Meta{})
		if after != nil {
			after(i)
		}
	}
}

// recentShare returns the share of the entries that were among the last cache
// size of keys written by flood.
func (f *fullStore) recentShare() float64 {
	return float64(f.count(newKeys+9*f.capacity, f.capacity)) / float64(f.s.Len())
}

// oldShare returns the share of the old entries that are still stored.
func (f *fullStore) oldShare() float64 {
	return float64(f.count(oldKeys, f.old[f.capacity-1]+1)) / float64(f.capacity)
}

// forEachValueSize runs test with inline values and with external values.
func forEachValueSize(t *testing.T, test func(t *testing.T, maxBytes int64, valueBytes int)) {
	t.Run("inline", func(t *testing.T) { test(t, 2<<20, 200) })
	t.Run("external", func(t *testing.T) { test(t, 8<<20, 2000) })
}

func TestWritesDisplaceUnusedEntries(t *testing.T) {
	long.Medium(t)
	forEachValueSize(t, func(t *testing.T, maxBytes int64, valueBytes int) {
		for _, reads := range []int{0, 1, 5} {
			f := newFullStore(maxBytes, valueBytes, 0)
			// Move the old entries out of the small ring before they are read.
			// Otherwise their promotion would use up the reads of the main ring.
			for i := range f.capacity / 4 {
				f.access(uint64(filledKeys + i))
			}
			f.readOld(reads)
			f.flood(nil)
			t.Logf("%d reads: %.3f recent", reads, f.recentShare())
			require.Greater(t, f.recentShare(), 0.9, "%d reads", reads)
		}
	})
}

func TestWritesDisplaceUnusedEntriesOfLimitedNamespace(t *testing.T) {
	f := newFullStore(4<<20, 200, 0)
	f.s.SetNamespaceLimit(0, 2<<20)
	f.capacity = f.s.Len()
	f.readOld(5)
	f.flood(nil)
	require.Greater(t, f.recentShare(), 0.9)
}

// Aging is measured in bytes, so a few large values displace many small ones.
func TestLargeWritesDisplaceSmallEntries(t *testing.T) {
	f := newFullStore(2<<20, 200, 5)
	f.value = make([]byte, 16_000)
	for i := range 10 * (2 << 20) / len(f.value) {
		f.put(newKeys+i, Meta{})
	}
	require.Less(t, f.oldShare(), 0.1)
}

// Entries that are read once per cache size of writes survive, whether the
// reads are local or reported. The writes get the rest of the memory.
func TestEntriesInUseSurviveWrites(t *testing.T) {
	long.Medium(t)
	forEachValueSize(t, func(t *testing.T, maxBytes int64, valueBytes int) {
		for _, every := range []int{10, 2} {
			for _, reported := range []bool{false, true} {
				f := newFullStore(maxBytes, valueBytes, 1)
				hot := f.old[:f.capacity/every]
				for _, k := range hot {
					f.read(k) // A second read distinguishes them from the other entries.
				}
				lost := 0
				f.flood(func(i int) {
					if i%every != 0 {
						return
					}
					k := hot[i/every%len(hot)]
					if reported {
						f.s.TouchHash(uint64(k))
					} else {
						f.read(k)
					}
				})
				for _, k := range hot {
					lost += 1 - f.count(k, 1)
				}
				name := fmt.Sprintf("1/%d hot, reported: %t", every, reported)
				t.Logf("%s: lost %d of %d, %.3f recent", name, lost, len(hot), f.recentShare())
				require.LessOrEqual(t, lost, len(hot)/50, name)
				require.Greater(t, f.recentShare(), 0.9-1/float64(every), name)
			}
		}
	})
}

// A session store reads each key once, some time after writing it, and does not
// write the key again if the read misses. Unrelated hits, misses and fills go on
// at the same time.
func TestSessionStore(t *testing.T) {
	long.Medium(t)
	// The delays between a write and its read are in cache sizes of writes.
	for _, delay := range []struct{ min, max float64 }{{0.3, 0.3}, {0.6, 0.6}, {0, 0.6}} {
		t.Run(fmt.Sprint(delay), func(t *testing.T) {
			forEachValueSize(t, func(t *testing.T, maxBytes int64, valueBytes int) {
				f := newFullStore(maxBytes, valueBytes, 5)
				random := rand.New(rand.NewPCG(1, 2))
				due := make(map[int][]int) // keys to read, by index of the write
				hits := 0
				reads := 0
				f.flood(func(i int) {
					at := i + int((delay.min+random.Float64()*(delay.max-delay.min))*float64(f.capacity))
					due[at] = append(due[at], newKeys+i)
					for _, k := range due[i] {
						hit := f.read(k)
						if i >= 9*f.capacity {
							reads++
							if hit {
								hits++
							}
						}
					}
					if i%20 == 0 {
						f.read(f.old[random.IntN(f.capacity/50)])
						f.read(absentKeys + i)
						f.access(uint64(filledKeys + i))
					}
				})
				t.Logf("%.3f hits, %.3f recent", float64(hits)/float64(reads), f.recentShare())
				require.Greater(t, float64(hits)/float64(reads), 0.9)
				require.Greater(t, f.recentShare(), 0.8)
			})
		})
	}
}

// A scan does not age the main ring, however its values reach the Store.
func TestScansDoNotDisplaceEntries(t *testing.T) {
	long.Medium(t)
	for name, fill := range map[string]func(f *fullStore, k int){
		"write after a miss": func(f *fullStore, k int) { f.access(uint64(k)) },
		"batches of writes after misses": func(f *fullStore, k int) {
			const batch = 100
			if k%batch != 0 {
				return
			}
			for i := range batch {
				f.read(k + i)
			}
			for i := range batch {
				f.put(k+i, Meta{})
			}
		},
		"replica of loaded values": func(f *fullStore, k int) { f.put(k, Meta{Version: Version{Load: Timestamp{1}}}) },
		"one of three replicas of writes after misses": func(f *fullStore, k int) {
			if k%3 == 0 {
				f.read(k)
			}
			f.put(k, Meta{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFullStore(2<<20, 200, 1)
			for i := range 10 * f.capacity {
				fill(f, newKeys+i)
			}
			t.Logf("%.3f old", f.oldShare())
			require.Greater(t, f.oldShare(), 0.7)
		})
	}
}

// Compaction moves records to the head of the main ring without examining
// them, which must not keep unused entries alive.
func TestCompactionDoesNotPreventAging(t *testing.T) {
	f := newFullStore(2<<20, 200, 1)
	hot := f.old[:f.capacity/20]
	full := f.value
	f.flood(func(i int) {
		// Alternate between two sizes, so that each update leaves a dead record.
		f.value = full[:len(full)>>(i/len(hot)%2)]
		f.put(hot[i%len(hot)], Meta{})
		f.read(hot[i%len(hot)])
		f.value = full
	})
	require.Less(t, f.oldShare(), 0.1)
}
