package bytestore

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Compact frees the space of deleted entries in a Store that is not full, and
// keeps the remaining entries even if they have expired.
func TestCompactFreesDeadRecords(t *testing.T) {
	var now time.Duration
	s := New(Options{MaxBytes: 64 << 20, Now: func() time.Duration { return now }})
	const count = 50_000
	for i := range count {
		require.NoError(t, s.SetTTL(strconv.Itoa(i), make([]byte, 300), time.Second))
	}
	for i := range count {
		if i%10 != 0 {
			s.Delete(strconv.Itoa(i))
		}
	}
	now += time.Minute
	before := s.Bytes()
	for range 10 {
		s.Compact()
	}
	require.Less(t, s.Bytes(), before/3)
	require.Equal(t, count/10, s.Len())
}
