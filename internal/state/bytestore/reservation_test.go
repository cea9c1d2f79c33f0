package bytestore

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Values that fit in the Store individually must not be rejected when they are
// stored concurrently.
func TestConcurrentLargePuts(t *testing.T) {
	for _, maxBytes := range []int64{64 << 10, 1 << 20} {
		s := New(Options{MaxBytes: maxBytes})
		value := make([]byte, maxBytes/4)
		errs := make([]error, 32)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() {
				for range 20 {
					if _, err := s.Apply(
						&Key{Name: fmt.Sprint(i), Hash: uint64(i) << 57},
						&Meta{},
						value,
						nil,
					); err != nil {
						errs[i] = err
					}
				}
			})
		}
		wg.Wait()
		for _, err := range errs {
			require.NoError(t, err)
		}
		check(t, s)
	}
}

// An entry that can never fit is rejected with ErrTooLarge, even while other
// entries are being stored continuously.
func TestOversizedPutFailsUnderLoad(t *testing.T) {
	s := New(Options{MaxBytes: 64 << 10})
	var ended atomic.Bool
	var wg sync.WaitGroup
	for i := range 4 {
		wg.Go(func() {
			for n := 0; !ended.Load(); n++ {
				k := Key{Name: fmt.Sprint(i, n), Hash: uint64(n*4+i) * 0x9e3779b97f4a7c15}
				_, err := s.Apply(&k, &Meta{}, make([]byte, 3000), nil)
				assert.NoError(t, err)
			}
		})
	}
	for range 20 {
		_, err := s.Apply(&Key{Name: strings.Repeat("k", MaxKeyBytes)}, &Meta{}, make([]byte, 20<<10), nil)
		assert.ErrorIs(t, err, ErrTooLarge)
	}
	ended.Store(true)
	wg.Wait()
	check(t, s)
}
