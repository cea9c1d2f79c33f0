package bytestore_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/state/bytestore"
)

func TestTouchHash(t *testing.T) {
	now := time.Duration(0)
	s := bytestore.New(bytestore.Options{MaxBytes: 1 << 20, Now: func() time.Duration { return now }})
	require.False(t, s.TouchHash(7), "store is empty")
	for _, name := range []string{"a", "b"} {
		require.NoError(t, s.Put(bytestore.Key{Hash: 7, Name: name}, bytestore.Meta{Expires: time.Second}, nil))
	}
	require.NoError(t, s.Put(bytestore.Key{Hash: 8, Name: "c"}, bytestore.Meta{}, nil))
	// Push the entries out of the window in which reads are not counted.
	for i := range 5000 {
		require.NoError(t, s.Put(bytestore.Key{Hash: uint64(1000 + i), Name: "other"}, bytestore.Meta{}, nil))
	}
	frequency := func(k bytestore.Key) uint8 { return s.Stat(k).Frequency }
	before := frequency(bytestore.Key{Hash: 7, Name: "a"})
	require.True(t, s.TouchHash(7))
	require.Greater(t, frequency(bytestore.Key{Hash: 7, Name: "a"}), before)
	require.Greater(t, frequency(bytestore.Key{Hash: 7, Name: "b"}), before)
	require.Equal(t, before, frequency(bytestore.Key{Hash: 8, Name: "c"}))
	now = time.Second
	require.False(t, s.TouchHash(7), "entries have expired")
}

// Keys that have overflowed must not hide later, unrelated keys from TouchHash.
func TestTouchHashFindsKeysAfterOverflows(t *testing.T) {
	for _, segments := range []int{1, 4} {
		s := bytestore.New(bytestore.Options{MaxBytes: 8 << 20, Segments: segments})
		for hash := range uint64(500) {
			for _, name := range []string{"a", "b", "c"} {
				k := bytestore.Key{Hash: hash, Name: fmt.Sprint(name, hash)}
				require.NoError(t, s.Put(k, bytestore.Meta{}, nil))
			}
		}
		for hash := uint64(1000); hash < 1100; hash++ {
			require.NoError(t, s.Put(bytestore.Key{Hash: hash, Name: fmt.Sprint(hash)}, bytestore.Meta{}, nil))
			require.True(t, s.TouchHash(hash))
		}
	}
}

// A key at its secondary location stays there when its primary location has room again.
func TestOverflowedKeyIsNotStoredTwice(t *testing.T) {
	for hash := range uint64(20) {
		s := bytestore.New(bytestore.Options{MaxBytes: 4 << 20, Segments: 2})
		for _, name := range []string{"a", "b", "c"} {
			require.NoError(t, s.Put(bytestore.Key{Hash: hash, Name: name}, bytestore.Meta{}, nil))
		}
		require.True(t, s.Remove(bytestore.Key{Hash: hash, Name: "a"}))
		for _, name := range []string{"b", "c"} {
			require.NoError(t, s.Put(bytestore.Key{Hash: hash, Name: name}, bytestore.Meta{}, []byte("new")))
		}
		require.Equal(t, 2, s.Len())
	}
}
