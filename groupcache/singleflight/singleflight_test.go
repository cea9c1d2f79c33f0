package singleflight_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	original "github.com/golang/groupcache/singleflight"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/groupcache/singleflight"
)

var _ *original.Group = (*singleflight.Group)(nil)

func TestGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g singleflight.Group
		calls := 0
		release := make(chan struct{})
		got := make(chan any, 3)
		for range 3 {
			go func() {
				value, _ := g.Do("k", func() (any, error) {
					calls++
					<-release
					return "v", nil
				})
				got <- value
			}()
		}
		time.Sleep(time.Second) // wait until all three goroutines have called Do
		close(release)
		for range 3 {
			require.Equal(t, "v", <-got)
		}
		require.Equal(t, 1, calls)
		failed := errors.New("failed")
		_, err := g.Do("k", func() (any, error) { return nil, failed })
		require.ErrorIs(t, err, failed)
	})
}
