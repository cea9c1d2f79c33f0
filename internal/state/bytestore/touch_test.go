package bytestore_test

import (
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
