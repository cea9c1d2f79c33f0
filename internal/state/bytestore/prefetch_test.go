package bytestore

import (
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
)

// The prefetched address is that of the first slot probed, even as the index
// grows and shrinks. Prefetch is also safe on an empty Store.
func TestPrefetch(t *testing.T) {
	m := &storeModel{s: New(Options{MaxBytes: 1 << 20}), value: make([]byte, 64)}
	m.s.Prefetch(1)
	check := func(hash uint64) {
		m.s.Prefetch(hash)
		h := m.s.mix(hash)
		x := &m.s.segment(h).index
		require.Equal(t, uintptr(unsafe.Pointer(&x.slots[x.home(tagOf(h))])), x.addr.home(tagOf(h)))
	}
	for key := range uint64(5000) {
		m.access(key)
		check(key)
	}
	for _, maxBytes := range []int64{64 << 20, 64 << 10} {
		m.s.SetMaxBytes(maxBytes)
		m.access(1)
		check(1)
	}
}

func TestSegmentTakesAnOddNumberOfCacheLines(t *testing.T) {
	if unsafe.Sizeof(uintptr(0)) != 8 {
		t.Skip("the padding is tuned for 64-bit platforms")
	}
	require.EqualValues(t, 64, unsafe.Sizeof(segment{})%128)
}
