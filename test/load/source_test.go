package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestGetWithSource checks that GetWithSource reports whether a value came from the loader,
// the local store, the near cache or a peer.
func TestGetWithSource(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		load := func(_ context.Context, key string) (string, error) {
			if key == "none" {
				return "", peercache.ErrNotFound
			}
			return "value of " + key, nil
		}
		caches := make([]*peercache.Cache[string], 3)
		for i, n := range c.Nodes {
			caches[i] = clustertest.NewCache(t, n, peercache.Options[string]{Load: load})
		}
		from := func(i int, key string) peercache.Source {
			t.Helper()
			v, from, err := caches[i].GetWithSource(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "value of "+key, v)
			return from
		}
		place := func(i int, key string) int {
			for place, m := range c.Nodes[i].Owners("things", key) {
				if m.Incarnation == c.Nodes[i].Self().Incarnation {
					return place
				}
			}
			return -1
		}
		for k := range 20 {
			key := fmt.Sprint(k)
			for i := range 3 {
				if place(i, key) == 0 {
					require.Equal(t, peercache.SourceLoad, from(i, key))
					// This read also puts the key in the near cache.
					require.Equal(t, peercache.SourceStore, from(i, key))
					require.Equal(t, peercache.SourceNear, from(i, key))
				}
			}
			// Wait for the loaded value to reach the replica.
			time.Sleep(200 * time.Millisecond)
			for i := range 3 {
				switch place(i, key) {
				case 1:
					require.Equal(t, peercache.SourceStore, from(i, key))
				case -1:
					require.Equal(t, peercache.SourcePeer, from(i, key))
				}
			}
		}
		for i := range 3 {
			_, from, err := caches[i].GetWithSource(ctx, "none")
			require.ErrorIs(t, err, peercache.ErrNotFound)
			require.Equal(t, peercache.SourceNone, from)
		}
		require.NoError(t, c.Nodes[0].Close())
		_, source, err := caches[0].GetWithSource(ctx, "other")
		require.ErrorIs(t, err, peercache.ErrClosed)
		require.Equal(t, peercache.SourceNone, source)
	})
}

func TestSourceString(t *testing.T) {
	require.Equal(
		t,
		"none near store peer load Source(9)",
		fmt.Sprint(peercache.SourceNone, " ", peercache.SourceNear, " ",
			peercache.SourceStore, " ", peercache.SourcePeer, " ", peercache.SourceLoad, " ", peercache.Source(9)),
	)
}

// TestGetWithSourceUndecodableValue checks that GetWithSource reports SourceLoad if the
// stored value cannot be decoded and is reloaded, and SourceNone if a load
// fails.
func TestGetWithSourceUndecodableValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		old, err := peercache.New(c.Nodes[0], "things", peercache.Options[int]{})
		require.NoError(t, err)
		require.NoError(t, old.Set(t.Context(), "k", 1))
		fresh, err := peercache.New(
			c.Nodes[1],
			"things",
			peercache.Options[string]{Load: func(context.Context, string) (string, error) {
				return "text", nil
			}},
		)
		require.NoError(t, err)
		v, from, err := fresh.GetWithSource(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "text", v)
		require.Equal(t, peercache.SourceLoad, from)

		plain, err := peercache.New(
			c.Nodes[0],
			"other",
			peercache.Options[string]{Load: func(context.Context, string) (string, error) {
				return "", errors.New("no origin")
			}},
		)
		require.NoError(t, err)
		_, from, err = plain.GetWithSource(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.Equal(t, peercache.SourceNone, from)
	})
}

// A sourceCase is a cluster in which member 0 is the primary of key, member 1 is its replica, and
// member 2 does not own it.
type sourceCase struct {
	*peercachetest.Cluster
	t      *testing.T
	caches []*peercache.Cache[account]
	key    string
}

// An account is a value that must be decoded.
type account struct{ Name string }

func loadAccount(context.Context) (account, error) {
	time.Sleep(10 * time.Millisecond)
	return account{"Ann"}, nil
}

// burst returns the sources that concurrent reads on member i report.
func (c *sourceCase) burst(i int) map[peercache.Source]int {
	var mu sync.Mutex
	counts := make(map[peercache.Source]int)
	var wg sync.WaitGroup
	for range 5 {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(c.t.Context(), 400*time.Millisecond)
			defer cancel()
			v, source, err := c.caches[i].GetWithSource(ctx, c.key)
			assert.NoError(c.t, err)
			assert.Equal(c.t, account{"Ann"}, v)
			mu.Lock()
			defer mu.Unlock()
			counts[source]++
		})
	}
	wg.Wait()
	return counts
}

// TestSourceTellsWhereTheLoaderRan checks that GetWithSource reports SourceLoad if a loader in the
// caller's process has produced the value, and SourcePeer if another member has. That a value has
// been decoded or offered to the near cache on the caller's behalf must make no difference.
func TestSourceTellsWhereTheLoaderRan(t *testing.T) {
	const load, peer = peercache.SourceLoad, peercache.SourcePeer
	startGetOrLoad := func(i int) func(*sourceCase) {
		return func(c *sourceCase) {
			go c.caches[i].GetOrLoad(c.t.Context(), c.key, loadAccount)
			time.Sleep(5 * time.Millisecond)
		}
	}
	storeOtherType := func(c *sourceCase) {
		other := clustertest.NewCache(c.t, c.StartClient(), peercache.Options[int]{})
		require.NoError(c.t, other.Set(c.t.Context(), c.key, 1))
	}
	pauseOwners := func(c *sourceCase) {
		c.Pause(0)
		c.Pause(1)
	}
	for name, test := range map[string]struct {
		prepare func(*sourceCase)
		reader  int
		want    peercache.Source
	}{
		"load on the primary":           {reader: 0, want: load},
		"load for a replica":            {reader: 1, want: peer},
		"load for a non-owner":          {reader: 2, want: peer},
		"GetOrLoad on the primary":      {startGetOrLoad(0), 0, load},
		"GetOrLoad on another member":   {startGetOrLoad(2), 0, peer},
		"reload on the primary":         {storeOtherType, 0, load},
		"reload on a non-owner":         {storeOtherType, 2, load},
		"direct query, owners are slow": {pauseOwners, 2, load},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := &sourceCase{Cluster: peercachetest.NewCluster(t, 3), t: t}
				c.caches = clustertest.NewCaches(t, c.Cluster, peercache.Options[account]{
					Load: func(ctx context.Context, _ string) (account, error) { return loadAccount(ctx) },
				})
				c.key = clustertest.KeyOf(c.Cluster, 0, 1)
				clustertest.WaitGracePeriod(c.Cluster)
				if test.prepare != nil {
					test.prepare(c)
				}
				counts := c.burst(test.reader)
				// A read that has waited for another read may find the value that this read has kept.
				delete(counts, peercache.SourceNear)
				delete(counts, peercache.SourceStore)
				require.Equal(t, []peercache.Source{test.want}, slices.Collect(maps.Keys(counts)))
			})
		})
	}
}
