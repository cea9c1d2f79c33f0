package near

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The frequency table admits keys that are read more often than other keys.
func TestFrequencyTable(t *testing.T) {
	v := newFrequencyTable(32 << 10)
	require.Len(t, v.slots, 64)
	coldAdmitted := 0
	for i := range uint64(20_000) { // Each key accounts for one in a thousand reads.
		if v.observe(mixHash(i % 1000 * 0xd6e8feb86659fd93)) {
			coldAdmitted++
		}
	}
	require.Less(t, coldAdmitted, 200, "cold keys")
	hot := mixHash(42)
	admits := 0
	for i := range uint64(20_000) { // Add a hot key that accounts for one in ten reads.
		v.observe(mixHash(i % 1000 * 0xd6e8feb86659fd93))
		if i%10 == 0 && v.observe(hot) {
			admits++
		}
	}
	require.Greater(t, admits, 300, "a hot key")
}

// A scan of the store does not displace the entries of a full near cache.
func TestNearAdmission(t *testing.T) {
	n := newTyped[[]byte](64<<10, stoppedClock)
	require.True(t, n.sampleAndAdmit(1, 100, 0), "cache has spare capacity")
	require.False(t, n.sampleAndAdmit(1, 9<<10, 0), "value exceeds the per-entry size limit")
	for i := range uint64(2000) {
		n.add(i*0xd6e8feb86659fd93, "a key", nil, 100)
	}
	admitted := 0
	for i := range uint64(10_000) {
		if n.sampleAndAdmit((i+1<<40)*0xd6e8feb86659fd93, 100, 0) {
			admitted++
		}
	}
	require.Zero(t, admitted)
	// Forget the scanned keys. A key takes over an occupied slot only with a
	// certain probability, which would make the exact counts below random.
	n.frequencies.Store(nil)
	for i := range 3 {
		require.Equal(t, i == 2, n.sampleAndAdmit(7, 100, 0))
	}
	// When keys are read in round-robin order, a quarter of each key's reads
	// are sampled.
	admits := make(map[uint64]int)
	for reads := range int64(4 * 120) {
		if key := uint64(reads % 4); n.sampleAndAdmit((key+9)*0xd6e8feb86659fd93, 100, reads) {
			admits[key]++
		}
	}
	for key := range uint64(4) {
		require.InDelta(t, 120/sampleInterval/admitThreshold, admits[key], 1)
	}
	n.SetMaxBytes(1 << 20)
	require.True(t, n.sampleAndAdmit(8, 100, 0), "cache has spare capacity again")
}

// Raw values are rarely admitted while writes invalidate them before they are
// read. Admission resumes when the writes stop.
func TestChurn(t *testing.T) {
	for _, raw := range []bool{true, false} {
		n := newTyped[string](1<<20, func() time.Duration { return 0 })
		n.Raw = raw
		hash := n.Hash("key")
		reads := int64(0)
		putsOf1000 := func(drop func()) (puts int) {
			for range 1000 {
				reads++
				if n.sampleAndAdmit(hash, 5, reads) &&
					n.Put(hash, "key", "value", n.Generation(hash), Copy{Size: 5}) {
					puts++
				}
				drop()
			}
			return puts
		}
		puts := putsOf1000(func() { n.Invalidate("key") })
		if raw {
			require.Less(t, puts, 100)
		} else {
			require.Equal(t, 1000, puts, "values that need decoding are admitted despite churn")
		}
		putsOf1000(n.Clear)
		require.Greater(t, putsOf1000(n.Clear), 900)
	}
}

// A full cache admits cheap values less often than values that are large or
// need decoding.
func TestCheapValuesAreSampledLessOften(t *testing.T) {
	admissions := func(raw bool, size int) (admits int) {
		n := newTyped[string](1<<20, func() time.Duration { return 0 })
		n.Raw = raw
		n.bytes.Store(1 << 20)
		for reads := range int64(100 * admitThreshold * cheapSampleInterval) {
			if n.sampleAndAdmit(7, size, reads) {
				admits++
			}
		}
		return admits
	}
	require.InDelta(t, 100, admissions(true, maxCheapBytes), 5)
	require.InDelta(t, 100*cheapSampleInterval/sampleInterval, admissions(true, maxCheapBytes+1), 5)
	require.InDelta(t, 100*cheapSampleInterval/sampleInterval, admissions(false, 1), 5)
}

// sampleAndAdmit calls Admits with a newly drawn Sample.
func (n *Cache) sampleAndAdmit(hash uint64, size int, reads int64) bool {
	return n.Admits(hash, size, n.Sample(hash, reads))
}
