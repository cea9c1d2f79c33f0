package bytestore

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/offheap"
)

// isUniform reports whether every byte of value equals b.
func isUniform(value []byte, b byte) bool { return bytes.Count(value, []byte{b}) == len(value) }

// Readers never see memory that has been reused, while other goroutines
// overwrite, resize and finally close the Store. No allocation is leaked.
func TestCloseWhileInUse(t *testing.T) {
	s := New(Options{MaxBytes: 8 << 20})
	var wg sync.WaitGroup
	for worker := range 4 {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(worker), 1))
			for step := 0; step < 1500 || !s.Closed(); step++ {
				k := numbered(rng.IntN(400))
				switch rng.IntN(5) {
				case 0:
					v, m, _ := s.Read(k, nil)
					assert.True(t, isUniform(v, m.Flags))
				case 1:
					v, m, pin, _ := s.ReadPinned(k, nil)
					runtime.Gosched()
					assert.True(t, isUniform(v, m.Flags))
					pin.Release()
				case 2:
					it := s.Iterate(0)
					for i := 0; i < 2 && it.Next(); i++ {
						runtime.Gosched()
						assert.True(t, isUniform(it.Entry().Value, it.Entry().Flags))
					}
					it.Close()
				default:
					m := Meta{Flags: byte(rng.IntN(200))}
					value := bytes.Repeat([]byte{m.Flags}, rng.IntN(200<<(5*rng.IntN(3))))
					action := []Action{Put, Put, Put, Keep, Remove}[rng.IntN(5)]
					_, err := s.Apply(&k, &m, value, func(Existing) Action { return action })
					assert.True(t, err == nil || errors.Is(err, ErrClosed), err)
				}
				if worker == 0 && step%200 == 0 {
					s.SetMaxBytes(1 << 20 << (step / 200 % 3 * 3))
				}
				if worker == 0 && step == 1100 {
					s.Close()
				}
			}
		})
	}
	wg.Wait()
	s.Close()
	check(t, s)
	require.Zero(t, s.Len())
	require.Zero(t, s.Bytes())
	require.Zero(t, s.OffHeapBytes())
	require.ErrorIs(t, s.Set("k", nil), ErrClosed)
}

func TestPinOutlivesClose(t *testing.T) {
	s := New(Options{})
	require.NoError(t, s.Set("k", bytes.Repeat([]byte{7}, 1<<20)))
	value, _, pin, _ := s.ReadPinned(s.KeyOf("k"), nil)
	s.Close()
	require.True(t, isUniform(value, 7))
	pin.Release()
	require.Zero(t, s.OffHeapBytes())
}

// The arena becomes unreachable with its Store, which runs its cleanup, but not
// while a value is pinned.
func TestUnreachableStore(t *testing.T) {
	s := New(Options{})
	require.NoError(t, s.Set("k", bytes.Repeat([]byte{7}, 1<<20)))
	value, _, pin, _ := s.ReadPinned(s.KeyOf("k"), nil)
	arena := weak.Make(s.arena)
	runtime.GC()
	runtime.GC()
	require.NotNil(t, arena.Value())
	require.True(t, isUniform(value, 7))
	pin.Release()
	require.Eventually(t, func() bool {
		runtime.GC()
		return arena.Value() == nil
	}, time.Minute, time.Millisecond)
}

// The free space in partly used pages counts against the limit if new values are
// too large to reuse it.
func TestFragmentationCountsAgainstLimit(t *testing.T) {
	if !offheap.Enabled {
		t.Skip("the Store is on the heap")
	}
	const limit, n = 32 << 20, 12_000
	s := New(Options{MaxBytes: limit})
	defer s.Close()
	value := make([]byte, 100<<10)
	for i := range n {
		require.NoError(t, s.Put(numbered(i), Meta{Frequency: MaxFrequency}, value[:2200]))
	}
	for i := 0; i < n; i += 2 {
		s.Remove(numbered(i))
	}
	require.Greater(t, s.arena.Fragmentation(), int64(limit/4))
	for i := range 1000 {
		require.NoError(t, s.Put(numbered(n+i), Meta{}, value))
		require.LessOrEqual(t, s.OffHeapBytes(), int64(limit+limit/16+limit/32))
		require.LessOrEqual(t, s.Bytes(), int64(limit))
	}
	check(t, s)
}
