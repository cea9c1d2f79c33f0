package load

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestCanceledContextStartsNoLoad checks that a read with an already canceled
// context never calls the loader. A bug would show only in a rare race, so the
// test makes many calls.
func TestCanceledContextStartsNoLoad(t *testing.T) {
	for name, config := range map[string]peercache.Config{
		"an owner":                 {},
		"a client without members": {Client: true, Join: []string{"127.0.0.1:1"}},
	} {
		t.Run(name, func(t *testing.T) {
			var loads atomic.Int64
			cache := clustertest.NewCache(t, clustertest.StartNode(t, config), peercache.Options[string]{
				LoadMany: func(context.Context, []string) (map[string]string, error) {
					loads.Add(1)
					return nil, nil
				},
			})
			ended, cancel := context.WithCancel(t.Context())
			cancel()
			for i := range 5000 {
				_, err := cache.Get(ended, fmt.Sprint(i))
				require.ErrorIs(t, err, context.Canceled)
				_, err = cache.GetMany(ended, []string{fmt.Sprint("a", i), fmt.Sprint("b", i)})
				require.ErrorIs(t, err, context.Canceled)
			}
			require.Zero(t, loads.Load())
		})
	}
}

// TestCanceledContextStartsNoLoadInCluster is like
// TestCanceledContextStartsNoLoad, but covers keys owned by other members.
func TestCanceledContextStartsNoLoadInCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var loads atomic.Int64
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				loads.Add(1)
				return "v", nil
			},
		})
		for i := range 20 { // Open the connections to all peers first.
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint("set", i), "v"))
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		for i := range 1000 {
			_, err := all[0].Get(ended, fmt.Sprint(i))
			require.ErrorIs(t, err, context.Canceled)
			_, err = all[0].GetMany(ended, []string{fmt.Sprint("a", i), fmt.Sprint("b", i)})
			require.ErrorIs(t, err, context.Canceled)
		}
		time.Sleep(time.Second)
		require.Zero(t, loads.Load())
	})
}
