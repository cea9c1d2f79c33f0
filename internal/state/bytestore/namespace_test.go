package bytestore

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

func inNamespace(ns uint32, n int) Key {
	k := numbered(n)
	k.Namespace = ns
	k.Hash ^= uint64(ns) * 0x9e3779b97f4a7c15
	return k
}

func TestNamespaceLimit(t *testing.T) {
	s := New(Options{MaxBytes: 8 << 20})
	value := make([]byte, 100)
	for i := range 20_000 {
		require.NoError(t, s.Put(inNamespace(1, i), Meta{}, value))
		require.NoError(t, s.Put(inNamespace(2, i), Meta{}, value))
	}
	const limit = 100 << 10
	s.SetNamespaceLimit(1, limit)
	st := s.NamespaceStats(1)
	require.LessOrEqual(t, st.Bytes, int64(limit))
	require.Greater(t, st.Bytes, int64(limit*9/10))
	require.EqualValues(t, 20_000-st.Entries, st.Evictions)
	require.EqualValues(t, 20_000, s.NamespaceStats(2).Entries, "other namespaces must not be affected")
	check(t, s)
	require.False(t, s.CanPutQuickly(1, limit/10), "the put would have to evict from the namespace")
	require.True(t, s.CanPutQuickly(2, limit/10))

	// A few frequently read keys survive among many unread keys.
	for i := range 20_000 {
		require.NoError(t, s.Put(inNamespace(1, 100_000+i), Meta{}, value))
		if i%10 == 0 {
			for j := range 50 {
				if _, _, ok := s.Read(inNamespace(1, 900_000+j), nil); !ok {
					require.NoError(t, s.Put(inNamespace(1, 900_000+j), Meta{}, value))
				}
			}
		}
		require.LessOrEqual(t, s.NamespaceStats(1).Bytes, int64(limit))
	}
	present := 0
	for j := range 50 {
		if s.Stat(inNamespace(1, 900_000+j)).Exists {
			present++
		}
	}
	require.Greater(t, present, 40)
	require.EqualValues(t, 20_000, s.NamespaceStats(2).Entries)
	require.Equal(t, ErrTooLarge, s.Put(inNamespace(1, 1), Meta{}, make([]byte, limit)))
	require.NoError(t, s.Put(inNamespace(1, 1), Meta{}, make([]byte, limit/2)))
	check(t, s)

	s.SetNamespaceLimit(1, 0)
	for i := range 5000 {
		require.NoError(t, s.Put(inNamespace(1, i), Meta{}, value))
	}
	require.Greater(t, s.NamespaceStats(1).Bytes, int64(limit))
	s.SetNamespaceLimit(7, 1000)
	s.SetNamespaceLimit(8, 0)
	require.Equal(t, NamespaceStats{MaxBytes: 1000}, s.NamespaceStats(7))
	check(t, s)
}

// A limit is enforced for a namespace whose few entries are scattered over a
// large Store with many segments.
func TestNamespaceLimitFewEntries(t *testing.T) {
	long.Medium(t)
	s := New(Options{MaxBytes: 64 << 20})
	for i := range 100_000 {
		require.NoError(t, s.Put(inNamespace(1, i), Meta{}, make([]byte, 100)))
	}
	s.SetNamespaceLimit(2, 2000)
	rng := rand.New(rand.NewPCG(1, 1))
	for i := range 500 {
		require.NoError(t, s.Put(inNamespace(2, i), Meta{}, make([]byte, rng.IntN(500))))
		require.LessOrEqual(t, s.NamespaceStats(2).Bytes, int64(2000))
		require.True(t, s.Stat(inNamespace(2, i)).Exists)
	}
	check(t, s)
}

func BenchmarkNamespaceLimit(b *testing.B) {
	for name, others := range map[string]int{"half": 10_000, "tenth": 90_000, "hundredth": 990_000} {
		b.Run(name, func(b *testing.B) {
			s := New(Options{MaxBytes: 512 << 20})
			value := make([]byte, 100)
			for i := range others {
				_ = s.Put(inNamespace(1, i), Meta{}, value)
			}
			s.SetNamespaceLimit(2, 10_000*160)
			i := 0
			for ; i < 20_000; i++ {
				_ = s.Put(inNamespace(2, i), Meta{}, value)
			}
			for b.Loop() {
				_ = s.Put(inNamespace(2, i), Meta{}, value)
				i++
			}
		})
	}
}
