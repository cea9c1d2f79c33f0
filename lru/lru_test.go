package lru_test

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/borrow"
	"github.com/peercache/peercache/lru"
)

func TestStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := lru.New(lru.Options{MaxBytes: 1 << 20})
		require.NoError(t, s.Set("empty", nil))
		v, ok := s.Get("empty")
		require.True(t, ok)
		require.NotNil(t, v)

		require.NoError(t, s.SetTTL("short", []byte("a"), time.Second))
		time.Sleep(time.Second - time.Millisecond)
		_, ok = s.Get("short")
		require.True(t, ok)
		time.Sleep(time.Millisecond)
		_, ok = s.Get("short")
		require.False(t, ok)

		require.ErrorIs(t, s.Set("large", make([]byte, 1<<20)), lru.ErrTooLarge)
		require.ErrorIs(t, s.Set(strings.Repeat("k", lru.MaxKeyBytes+1), nil), lru.ErrTooLarge)

		for i := range 10_000 {
			require.NoError(t, s.Set(strconv.Itoa(i), make([]byte, 1000)))
		}
		st := s.Stats()
		require.LessOrEqual(t, st.Bytes, int64(1<<20))
		require.EqualValues(t, 1<<20, st.MaxBytes)
		require.EqualValues(t, s.Len(), st.Entries)
		require.Greater(t, st.Entries, int64(800))
		require.Greater(t, st.Evictions, uint64(9000))
		require.EqualValues(t, 2, st.Hits)
		require.EqualValues(t, 1, st.Misses)
	})
}

func BenchmarkAppend(b *testing.B) {
	s := lru.New(lru.Options{})
	_ = s.Set("user:42", make([]byte, 128))
	buf := make([]byte, 0, 128)
	b.ReportAllocs()
	for b.Loop() {
		buf, _ = s.Append(buf[:0], "user:42")
	}
}

func TestClose(t *testing.T) {
	s := lru.New(lru.Options{})
	require.NoError(t, s.Set("k", []byte("v")))
	value, _ := s.Get("k")
	s.Close()
	s.Close()
	require.Equal(t, "v", string(value))
	_, ok := s.Get("k")
	require.False(t, ok)
	require.ErrorIs(t, s.Set("k", nil), lru.ErrClosed)
	require.Zero(t, s.Stats().Bytes)
}

func TestArgumentsAreNotKept(t *testing.T) {
	var l borrow.Lender
	s := lru.New(lru.Options{})
	defer s.Close()
	require.NoError(t, s.Set(l.String("a"), l.Bytes("1")))
	require.NoError(t, s.SetTTL(l.String("b"), l.Bytes(strings.Repeat("2", 1<<20)), time.Hour))
	s.Get(l.String("missing"))
	s.Append(l.Bytes("prefix"), l.String("a"))
	s.Delete(l.String("c"))
	require.Empty(t, l.Kept())
	value, _ := s.Get("a")
	require.Equal(t, "1", string(value))
}
