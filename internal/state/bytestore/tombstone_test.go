package bytestore

import (
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// A change feed deletes many keys that were never cached. Their tombstones must
// not displace the entries that are being read.
func TestTombstonesDoNotDisplaceHotEntries(t *testing.T) {
	long.Medium(t)
	const reads, tombstoneFlag = 100_000, 1
	misses := func(deletes bool) (n int) {
		s := New(Options{MaxBytes: 2 << 20, TombstoneFlag: tombstoneFlag})
		defer s.Close()
		keys := rand.NewZipf(rand.New(rand.NewPCG(1, 1)), 1.01, 1, 9000)
		value := make([]byte, 200)
		for i := range 2 * reads {
			if i == reads {
				n = 0
			}
			k := strconv.FormatUint(keys.Uint64(), 10)
			if _, ok := s.Get(k); !ok {
				n++
				require.NoError(t, s.Set(k, value))
			}
			if deletes {
				require.NoError(t, s.Put(numbered(1e6+i), Meta{Flags: tombstoneFlag}, nil))
			}
		}
		check(t, s)
		t.Logf("deletes %v: %d misses", deletes, n)
		return n
	}
	// The ratio is about 1.44, depending on the hash seed. Without TombstoneFlag, it is 4.
	require.Less(t, misses(true), misses(false)*8/5)
}
