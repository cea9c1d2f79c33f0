package load

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

type (
	stringCache   = *peercache.Cache[string]
	stringOptions = peercache.Options[string]
	loadFunc      = func(ctx context.Context, key string) (string, error)
)

func keysWithPrefix(prefix string, count int) []string {
	return slices.Sorted(maps.Keys(clustertest.PrefixedValues(prefix, count)))
}

// inBatches returns a LoadMany function that fails if load fails for any key.
func inBatches(calls *atomic.Int64, load loadFunc) func(context.Context, []string) (map[string]string, error) {
	return func(ctx context.Context, keys []string) (values map[string]string, err error) {
		calls.Add(1)
		task.Sleep(ctx, 5*time.Millisecond)
		values = make(map[string]string)
		for _, key := range keys {
			if values[key], err = load(ctx, key); err != nil {
				return nil, err
			}
		}
		return values, nil
	}
}

// A deployment is a cluster of three members, and the nodes that run its loaders.
type deployment struct {
	*peercachetest.Cluster
	loaders []*peercache.Node
}

// open creates a cache on each node that runs loaders. options receives the index
// of the node.
func (d *deployment) open(t *testing.T, name string, options func(i int) stringOptions) (all []stringCache) {
	for i, n := range d.loaders {
		o := options(i)
		cache, err := peercache.New(n, name, o)
		require.NoError(t, err)
		all = append(all, cache)
	}
	return all
}

// inEachDeployment runs a test for each way in which loaders are called.
func inEachDeployment(t *testing.T, test func(*testing.T, *deployment)) {
	for _, name := range []string{"on primaries", "delegated"} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				d := &deployment{Cluster: c, loaders: c.Nodes}
				if name == "delegated" {
					d.loaders = []*peercache.Node{c.StartClient(), c.StartClient()}
				}
				clustertest.WaitGracePeriod(c)
				test(t, d)
			})
		})
	}
}

func TestBatchErrorIsNotAnAbsence(t *testing.T) {
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		var repaired atomic.Bool
		cache := d.open(t, "orders", func(int) stringOptions {
			return stringOptions{
				NegativeTTL: time.Hour, Errors: []error{peercache.ErrNotFound},
				LoadMany: inBatches(new(atomic.Int64), func(_ context.Context, key string) (string, error) {
					if !repaired.Load() {
						return "", fmt.Errorf("customer: %w", peercache.ErrNotFound)
					}
					return key, nil
				}),
			}
		})[0]
		keys := keysWithPrefix("order", 20)
		_, err := cache.GetMany(t.Context(), keys)
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.NotErrorIs(t, err, peercache.ErrNotFound)
		repaired.Store(true)
		values, err := cache.GetMany(t.Context(), keys)
		require.NoError(t, err)
		require.Len(t, values, len(keys))
	})
}

func TestCachedValuesAreReturnedWhileSourceHangs(t *testing.T) {
	hang := (&clustertest.Source{Delay: time.Hour}).Load
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		for name, o := range map[string]stringOptions{
			"Load": {Load: hang}, "LoadMany": {LoadMany: inBatches(new(atomic.Int64), hang)},
		} {
			all := d.open(t, name, func(int) stringOptions { return o })
			cached := clustertest.PrefixedValues("cached", 100)
			require.NoError(t, all[0].SetMany(t.Context(), cached))
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			values, err := all[1].GetMany(ctx, slices.AppendSeq(keysWithPrefix("cold", 10), maps.Keys(cached)))
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded, name)
			require.Equal(t, cached, values, name)
		}
	})
}

func TestBatchesAreDelegated(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		var calls atomic.Int64
		o := stringOptions{LoadMany: inBatches(&calls, clustertest.EchoKey)}
		cache := clustertest.NewCache(t, c.StartClient(), o)
		getAll := func(prefix string) {
			values, err := cache.GetMany(t.Context(), keysWithPrefix(prefix, 500))
			assert.NoError(t, err)
			assert.Len(t, values, 500)
			for key, value := range values {
				assert.Equal(t, "value of "+key, value)
			}
		}
		getAll("a")
		getAll("a")
		require.EqualValues(t, 3, calls.Swap(0))

		// A waiting node takes over the whole batch of a node that stops.
		o.LoadMany = inBatches(new(atomic.Int64), (&clustertest.Source{Delay: time.Hour}).Load)
		stuck := clustertest.NewCache(t, c.StartClient(), o)
		go stuck.GetMany(t.Context(), keysWithPrefix("b", 500))
		time.Sleep(time.Second)
		time.AfterFunc(time.Second, func() { stuck.Node().Close() })
		getAll("b")
		require.EqualValues(t, 3, calls.Load())
	})
}
