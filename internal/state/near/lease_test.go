package near

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/state/lease"
)

// readRemote simulates a read of a key that another member owns. It reports
// whether the read was a hit and, if it was not, whether it requested a lease.
func readRemote(n *typedCache[int], key string) (hit, leased bool) {
	hash := n.Hash(key)
	if e, _ := n.Find(hash, key); e != nil {
		return true, false
	}
	generation := n.Generation(hash)
	leased = n.WantsLease(key, false)
	if leased {
		n.Put(hash, key, 1, generation, Copy{Size: 100, Expires: time.Hour, Lease: new(lease.Subscription)})
	}
	return false, leased
}

func newLeasedCache(maxBytes int64) *typedCache[int] {
	return newTyped[int](maxBytes, func() time.Duration { return 0 })
}

// A key gets leases only while it is read more often than it is written.
func TestFrequentlyWrittenKeyGetsFewLeases(t *testing.T) {
	n := newLeasedCache(1 << 20)
	leases := func(readsPerWrite int) (count int) {
		for range 800 {
			for range readsPerWrite {
				if _, leased := readRemote(n, "k"); leased {
					count++
				}
			}
			n.Invalidate("k")
		}
		return count
	}
	require.Equal(t, 800, leases(2))
	require.InDelta(t, 800/(wastedLeasePenalty+1), leases(1), 10)
	require.InDelta(t, 800, leases(3), 50, "the key must recover when the writes subside")
}

// A full cache requests a lease only for a key that is read repeatedly.
func TestFullCacheLeasesOnlyFrequentKeys(t *testing.T) {
	n := newLeasedCache(256 << 10)
	for i := 0; n.hasSpareCapacity(n.entryCost); i++ {
		readRemote(n, fmt.Sprint("warm ", i))
	}
	leases := 0
	for i := range 1000 {
		if _, leased := readRemote(n, fmt.Sprint("scan ", i)); leased {
			leases++
		}
	}
	require.Less(t, leases, 100)

	reads := 1
	for !n.WantsLease("hot", false) {
		reads++
	}
	require.LessOrEqual(t, reads, admitThreshold+10, "a read of an occupied slot is ignored one time in eight")
}

func TestWantsLease(t *testing.T) {
	n := newLeasedCache(1 << 20)
	n.Generation(n.Hash("k"))
	for read := 1; read <= admitThreshold; read++ {
		require.Equal(t, read == admitThreshold, n.WantsLease("k", true), "read %d of a hot key", read)
	}
	require.True(t, n.WantsLease("k", false))
	n.SetMaxBytes(0)
	require.False(t, n.WantsLease("k", false))
}

// A value that does not fit in the cache gets few leases, although no
// invalidation ever finds a copy of it.
func TestOversizedValueGetsFewLeases(t *testing.T) {
	n := newLeasedCache(1 << 20)
	hash := n.Hash("k")
	leases := 0
	for range 900 {
		generation := n.Generation(hash)
		if n.WantsLease("k", false) {
			leases++
			large := Copy{Size: 1 << 19, Expires: time.Hour, Lease: new(lease.Subscription)}
			require.False(t, n.Put(hash, "k", 1, generation, large))
		}
	}
	require.Less(t, leases, 120)
}

// Two keys that share a slot and are read in turn both become frequent.
func TestAlternatingKeysBecomeFrequent(t *testing.T) {
	table := newFrequencyTable(0)
	frequent := map[uint64]bool{}
	for i := range uint64(10_000) {
		if key := (1 + i%2) << 50; table.observe(key) {
			frequent[key] = true
		}
	}
	require.Len(t, frequent, 2)
}
