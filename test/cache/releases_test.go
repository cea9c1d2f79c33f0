package cache

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/raw"
)

// This file tests two releases of a program whose structs differ by a field.

var (
	oldAda = oldUser{"Ada"}
	newAda = newUser{"Ada", "ada@example.com"}
)

// A rollout is a cluster in which node 0 runs the old release. Two other members and a
// client run the new release.
type rollout struct {
	*testing.T
	cluster *peercachetest.Cluster
	old     *peercache.Cache[oldUser]
	next    []*peercache.Cache[newUser]
	loads   atomic.Int64 // loads by the new release
}

func withRollout(t *testing.T, opts peercache.Options[newUser], test func(*rollout)) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		r := &rollout{T: t, cluster: c}
		r.old = clustertest.NewCache(t, c.Nodes[0], peercache.Options[oldUser]{
			Load: func(context.Context, string) (oldUser, error) { return oldAda, nil },
			TTL:  opts.TTL, StaleIfError: opts.StaleIfError,
		})
		for _, n := range []*peercache.Node{c.Nodes[1], c.Nodes[2], c.StartClient()} {
			r.next = append(r.next, clustertest.NewCache(t, n, opts))
		}
		c.Network.DelayAll(time.Millisecond)
		test(r)
	})
}

// loadOld makes the old release load key, and returns key.
func (r *rollout) loadOld(key string) string {
	_, err := r.old.GetOrLoad(r.Context(), key, func(context.Context) (oldUser, error) { return oldAda, nil })
	require.NoError(r, err)
	time.Sleep(100 * time.Millisecond) // The replicas receive the value.
	return key
}

// expect checks that GetOrLoad returns want, given a function that returns want.
func (r *rollout) expect(cache *peercache.Cache[newUser], key string, want newUser, opts ...peercache.SetOption) {
	v, err := cache.GetOrLoad(r.Context(), key, func(context.Context) (newUser, error) {
		r.loads.Add(1)
		time.Sleep(time.Second)
		return want, nil
	}, opts...)
	assert.NoError(r, err)
	assert.Equal(r, want, v)
}

func TestValueLoadedByOtherReleaseIsAMiss(t *testing.T) {
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		ctx := r.Context()
		keys := []string{r.loadOld("loaded"), r.loadOld("touched")}
		require.NoError(r, r.old.Touch(ctx, "touched", time.Hour))
		for _, cache := range r.next {
			for _, key := range keys {
				require.ErrorIs(r, clustertest.Err(cache.Get(ctx, key)), peercache.ErrNotFound)
				_, found, err := cache.LookupAndTouch(ctx, key, time.Hour)
				require.NoError(r, err)
				require.False(r, found)
			}
			values, err := cache.LookupMany(ctx, keys)
			require.NoError(r, err)
			require.Empty(r, values)
			entries, err := cache.LookupEntries(ctx, keys)
			require.NoError(r, err)
			require.Empty(r, entries)
			for e, err := range cache.All(ctx, "") {
				r.Errorf("All yields %v, %v", e, err)
			}
		}
		untyped := clustertest.NewCache(r.T, r.cluster.StartClient(), peercache.Options[raw.Value]{Codec: raw.Codec{}})
		require.NoError(r, clustertest.Err(untyped.Get(ctx, "loaded")))
		type renamed struct{ Name string }
		same := clustertest.NewCache(r.T, r.cluster.StartClient(), peercache.Options[renamed]{})
		require.NoError(r, clustertest.Err(same.Get(ctx, "loaded")))

		require.ErrorIs(r, r.old.Set(ctx, "loaded", oldAda, peercache.IfAbsent()), peercache.ErrConflict)
		require.NoError(r, r.next[2].Set(ctx, "loaded", newAda, peercache.IfAbsent()))
		require.NoError(r, clustertest.Err(r.next[2].Update(ctx, "touched", func(_ newUser, ok bool) (newUser, error) {
			assert.False(r, ok)
			return newAda, nil
		})))
	})
}

func TestValueWrittenByOtherReleaseIsDecoded(t *testing.T) {
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		require.NoError(r, r.old.Set(r.Context(), "session", oldAda))
		r.expect(r.next[0], "session", newUser{Name: "Ada"})
		require.Zero(r, r.loads.Load())
	})
}

func TestReloadIsSharedAndStoredAsLoaded(t *testing.T) {
	long.Medium(t)
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		text := clustertest.NewCache(r.T, r.cluster.StartClient(), peercache.Options[string]{})
		require.NoError(r, text.Set(r.Context(), "undecodable", "text"))
		for _, key := range []string{r.loadOld("outdated"), "undecodable"} {
			var wg sync.WaitGroup
			for i := range 200 {
				wg.Go(func() { r.expect(r.next[i%3], key, newAda) })
				time.Sleep(6 * time.Millisecond)
			}
			wg.Wait()
			require.EqualValues(r, 3, r.loads.Swap(0))
			require.NoError(r, clustertest.Err(r.next[2].Get(r.Context(), key)))
			_, found, err := r.old.Lookup(r.Context(), key)
			require.NoError(r, err)
			require.False(r, found)
		}
	})
}

func TestReloadDoesNotOutliveAChange(t *testing.T) {
	long.Medium(t)
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		for name, change := range map[string]func(key string) error{
			"Delete": func(key string) error { return r.old.Delete(r.Context(), key) },
			"Clear":  func(string) error { return r.old.Clear(r.Context()) },
			// Only the new value has the tag.
			"DeleteTag": func(key string) error { return r.old.DeleteTag(r.Context(), key) },
		} {
			for i := range 6 {
				cache := r.next[i%3]
				key := r.loadOld(fmt.Sprint(name, i))
				var wg sync.WaitGroup
				wg.Go(func() { r.expect(cache, key, newUser{Name: "before"}, peercache.WithTags(key)) })
				time.Sleep(100 * time.Millisecond)
				require.NoError(r, change(key))
				if i >= 3 {
					wg.Wait()
				}
				r.expect(cache, r.loadOld(key), newUser{Name: key}, peercache.WithTags(key))
				wg.Wait()
				r.expect(cache, key, newUser{Name: key}, peercache.WithTags(key))
			}
		}
	})
}

func TestReturningMemberDoesNotTrustTaggedSubstitutes(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct{ leave, comeBack func(*peercachetest.Cluster) }{
		"pause": {func(c *peercachetest.Cluster) { c.Pause(2) }, func(c *peercachetest.Cluster) { c.Resume(2) }},
		"partition": {
			func(c *peercachetest.Cluster) { c.Network.Partition(c.Hosts(2), c.Hosts(0, 1)) },
			func(c *peercachetest.Cluster) {
				c.Network.HealAll()
				c.WaitFor("the partition to heal", time.Minute, func() bool { return len(c.Nodes[2].Members()) == 3 })
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
				key := clustertest.KeyOf(r.cluster, 0, 1)
				r.expect(r.next[0], key, newAda)
				r.loadOld(key) // The primary refuses a further replacement.
				r.expect(r.next[1], key, newAda, peercache.WithTags("ada"))
				tc.leave(r.cluster)
				require.NoError(r, r.old.DeleteTag(r.Context(), "ada"))
				time.Sleep(10 * time.Second)
				tc.comeBack(r.cluster)
				r.expect(r.next[1], key, newUser{"Ada", "new@example.com"})
			})
		})
	}
}

func TestValueOfOtherReleaseIsNoFallback(t *testing.T) {
	withRollout(t, peercache.Options[newUser]{TTL: time.Second, StaleIfError: time.Hour}, func(r *rollout) {
		r.loadOld("k")
		time.Sleep(2 * time.Second)
		_, err := r.next[0].GetOrLoad(r.Context(), "k", func(context.Context) (newUser, error) {
			r.loads.Add(1)
			return newUser{}, assert.AnError
		})
		require.Same(r, assert.AnError, err)
		require.EqualValues(r, 1, r.loads.Load())
		r.expect(r.next[0], "k", newAda)
	})
}

func TestLoaderOfOldPrimaryIsNotTrusted(t *testing.T) {
	var calls atomic.Int64
	opts := peercache.Options[newUser]{LoadMany: func(_ context.Context, keys []string) (map[string]newUser, error) {
		calls.Add(1)
		rows := make(map[string]newUser)
		for _, key := range keys {
			rows[key] = newAda
		}
		return rows, nil
	}}
	withRollout(t, opts, func(r *rollout) {
		cache := r.next[0]
		key := clustertest.KeyOf(r.cluster, 0)
		for _, read := range []func(context.Context, string) (newUser, error){cache.Get, cache.Refresh, cache.Get} {
			v, err := read(r.Context(), key)
			require.NoError(r, err)
			require.Equal(r, newAda, v)
		}
		require.EqualValues(r, 2, calls.Swap(0))
		values, err := cache.GetMany(r.Context(), []string{r.loadOld("a"), r.loadOld("b"), "a"})
		require.NoError(r, err)
		require.Equal(r, map[string]newUser{"a": newAda, "b": newAda}, values)
		require.EqualValues(r, 1, calls.Load())
	})
}

func TestReloadOfDeletedRow(t *testing.T) {
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		_, err := r.next[0].GetOrLoad(r.Context(), r.loadOld("k"), func(context.Context) (newUser, error) {
			return newUser{}, peercache.ErrNotFound
		})
		require.ErrorIs(r, err, peercache.ErrNotFound)
		time.Sleep(100 * time.Millisecond)
		_, found, err := r.old.Lookup(r.Context(), "k")
		require.NoError(r, err)
		require.False(r, found)
	})
}

func TestListedErrorRemovesValueOfOtherRelease(t *testing.T) {
	withRollout(t, peercache.Options[newUser]{Errors: []error{errNoRows}}, func(r *rollout) {
		_, err := r.next[0].GetOrLoad(r.Context(), r.loadOld("k"), func(context.Context) (newUser, error) {
			return newUser{}, errNoRows
		})
		require.Same(r, errNoRows, err)
		time.Sleep(100 * time.Millisecond)
		_, found, err := r.old.Lookup(r.Context(), "k")
		require.NoError(r, err)
		require.False(r, found)
	})
}

// A release reads the key "k" on its members.
type release[V any] struct {
	caches []*peercache.Cache[V]
	load   func(context.Context) (V, error)
	want   V
}

func newRelease[V any](
	t *testing.T, nodes []*peercache.Node, want V, opts peercache.Options[V], ownLoad bool, query func() error,
) *release[V] {
	r := &release[V]{want: want, load: func(context.Context) (V, error) { return want, query() }}
	if !ownLoad {
		opts.Load = func(ctx context.Context, _ string) (V, error) { return r.load(ctx) }
	}
	for _, n := range nodes {
		r.caches = append(r.caches, clustertest.NewCache(t, n, opts))
	}
	return r
}

func (r *release[V]) readEverywhere(t *testing.T) {
	for _, cache := range r.caches {
		var v V
		var err error
		if cache.Options().Load != nil {
			v, err = cache.Get(t.Context(), "k")
		} else {
			v, err = cache.GetOrLoad(t.Context(), "k", r.load)
		}
		require.NoError(t, err)
		require.Equal(t, r.want, v)
	}
}

func TestTwoReleasesStopLoadingAndSurviveAnOutage(t *testing.T) {
	long.Medium(t)
	t.Run("GetOrLoad", func(t *testing.T) { testTwoReleases(t, true) })
	t.Run("Get", func(t *testing.T) { testTwoReleases(t, false) })
}

func testTwoReleases(t *testing.T, ownLoad bool) {
	const ttl = 3 * time.Minute
	clustertest.Bubble(t, func(t *testing.T) {
		var loads atomic.Int64
		var down atomic.Bool
		query := func() error {
			if down.Load() {
				return errors.New("database is down")
			}
			loads.Add(1)
			return nil
		}
		nodes := peercachetest.NewCluster(t, 4).Nodes
		oldOptions := peercache.Options[oldUser]{TTL: ttl, StaleIfError: ttl}
		nextOptions := peercache.Options[newUser]{TTL: ttl, StaleIfError: ttl}
		old := newRelease(t, nodes[:2], oldAda, oldOptions, ownLoad, query)
		next := newRelease(t, nodes[2:], newAda, nextOptions, ownLoad, query)
		readFor := func(d time.Duration) {
			for range d / (5 * time.Second) {
				old.readEverywhere(t)
				next.readEverywhere(t)
				time.Sleep(5 * time.Second)
			}
		}
		readFor(15 * time.Second)
		require.LessOrEqual(t, loads.Swap(0), int64(4))
		readFor(2 * time.Minute)
		require.Zero(t, loads.Load())
		down.Store(true)
		readFor(2 * time.Minute) // The TTL ends during the outage.
	})
}

func TestPrimaryReplacesAKeyOncePerMinute(t *testing.T) {
	long.Medium(t)
	withRollout(t, peercache.Options[newUser]{}, func(r *rollout) {
		r.expect(r.next[0], r.loadOld("k"), newAda)
		late := clustertest.NewCache(r.T, r.cluster.StartClient(), peercache.Options[oldUser]{})
		for i, cache := range []*peercache.Cache[oldUser]{r.old, late} {
			_, err := cache.GetOrLoad(r.Context(), "k", func(context.Context) (oldUser, error) { return oldAda, nil })
			require.NoError(r, err)
			time.Sleep(time.Minute)
			_, replaced, err := r.old.Lookup(r.Context(), "k")
			require.NoError(r, err)
			require.Equal(r, i == 1, replaced)
		}
	})
}

var errNoRows = errors.New("no rows in result set")
