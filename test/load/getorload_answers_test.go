package load

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// This file tests the results of load functions that are neither cached nor failures:
// private values and listed errors.

func privateOptions() peercache.Options[string] {
	return peercache.Options[string]{
		TTL: time.Second, StaleIfError: time.Hour, ErrorBackoff: time.Hour,
		LoadTTL: func(_, v string) time.Duration {
			if strings.HasPrefix(v, "private") {
				return -1
			}
			return 0
		},
	}
}

// expectPrivate starts calls that must each get their own value within two queries.
func (c *ownCallers) expectPrivate(calls int) {
	for i := range calls {
		own := fmt.Sprint("private page ", i)
		c.expect(own, i, 500*time.Millisecond, query(200*time.Millisecond, own))
	}
}

func TestPrivateValueGoesOnlyToItsCaller(t *testing.T) {
	withOwnCallers(t, privateOptions(), func(c *ownCallers) {
		c.expectPrivate(300)
		c.Wait()
		require.EqualValues(c, 300, c.loads.Load())
		c.expect("public", 1, time.Second, query(0, "public"))
		c.Wait()
		c.expect("public", 2, time.Second, query(0, "other"))
		for _, cache := range c.all {
			s := cache.Stats()
			require.Zero(c, s.LoadErrors+s.EncodeErrors+s.LoadsTooLarge+s.StaleHits)
		}
	})
}

func TestPrivateValueInOtherSituations(t *testing.T) {
	long.Medium(t)
	for name, prepare := range map[string]func(c *ownCallers){
		"fallback": func(c *ownCallers) {
			requireLoads(c.T, c.all[0], c.key, "old", "old")
			time.Sleep(2 * time.Second)
		},
		"write": func(c *ownCallers) {
			time.AfterFunc(100*time.Millisecond, func() { assert.NoError(c, c.all[0].Delete(c.Context(), c.key)) })
		},
		"slow primary": func(c *ownCallers) { c.slowPrimary(700 * time.Millisecond) },
		"other release": func(c *ownCallers) {
			numbers := clustertest.NewCache(c.T, c.cluster.StartClient(), peercache.Options[int]{})
			require.NoError(c, numbers.Set(c.Context(), c.key, 1))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withOwnCallers(t, privateOptions(), func(c *ownCallers) {
				prepare(c)
				for range 2 {
					for i := range 200 {
						own := fmt.Sprint("private page ", i)
						c.expect(own, i, time.Second, query(120*time.Millisecond, own))
					}
					c.Wait()
				}
				_, err := c.get(0, time.Second, after(0, "", assert.AnError))
				require.Same(c, assert.AnError, err, "no old value may remain as a fallback")
			})
		})
	}
}

func TestWithTTLDoesNotCacheAPrivateValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), privateOptions())
		for _, own := range []string{"private 1", "private 2", "public"} {
			requireLoads(t, cache, "k", own, own, peercache.WithTTL(time.Hour))
		}
		time.Sleep(time.Minute)
		requireLoads(t, cache, "k", "other", "public")
	})
}

func TestPrivateValueIsNotEncoded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		opts := peercache.Options[[]any]{LoadTTL: func(string, []any) time.Duration { return -1 }}
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{MaxValueBytes: 10}), opts)
		for _, v := range [][]any{{make(chan int)}, {"a value that is too large"}} {
			got, err := cache.GetOrLoad(t.Context(), "k", func(context.Context) ([]any, error) { return v, nil })
			require.NoError(t, err)
			require.Equal(t, v, got)
		}
		require.Zero(t, cache.Stats().EncodeErrors+cache.Stats().LoadsTooLarge)
	})
}

var errNoRows = errors.New("no rows in result set")

// withFallback runs test with a key whose value "old" is past its TTL.
func withFallback(t *testing.T, opts peercache.Options[string], test func(*ownCallers)) {
	opts.TTL = time.Second
	opts.StaleIfError = time.Hour
	opts.Errors = []error{errNoRows}
	withOwnCallers(t, opts, func(c *ownCallers) {
		requireLoads(c.T, c.all[0], c.key, "old", "old")
		time.Sleep(2 * time.Second)
		test(c)
	})
}

func TestListedErrorDropsTheFallback(t *testing.T) {
	withFallback(t, peercache.Options[string]{}, func(c *ownCallers) {
		missing := after(100*time.Millisecond, "", fmt.Errorf("find user: %w", errNoRows))
		for i := range 20 {
			c.Go(func() { assert.ErrorIs(c, clustertest.Err(c.get(i, time.Second, missing)), errNoRows) })
		}
		c.Wait()
		require.EqualValues(c, 1, c.loads.Load())
		for _, cache := range c.all {
			require.Zero(c, cache.Stats().LoadErrors, "an answer is not a failure")
		}
		time.Sleep(200 * time.Millisecond)
		c.cluster.Kill(0)
		for i := 1; i < 4; i++ {
			require.Same(c, assert.AnError, clustertest.Err(c.get(i, time.Minute, after(0, "", assert.AnError))))
		}
	})
}

func TestListedErrorKeepsANewerValue(t *testing.T) {
	withFallback(t, peercache.Options[string]{}, func(c *ownCallers) {
		_, err := c.get(1, time.Second, func(ctx context.Context) (string, error) {
			require.NoError(c, c.all[2].Set(c.Context(), c.key, "new"))
			return "", errNoRows
		})
		require.Same(c, errNoRows, err)
		clustertest.RequireAll(c.T, c.key, "new", c.all...)
	})
}

func TestListedErrorOfTheCachesLoaderIsAFailure(t *testing.T) {
	opts := peercache.Options[string]{Load: func(context.Context, string) (string, error) { return "", errNoRows }}
	withFallback(t, opts, func(c *ownCallers) { clustertest.RequireAll(c.T, c.key, "old", c.all...) })
}
