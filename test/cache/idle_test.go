package cache

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestIdleTTL checks that a key stays cached as long as any node reads it, and
// that a key that is not read expires.
func TestIdleTTL(t *testing.T) {
	long.Test(t)
	const idle = time.Minute
	reads := map[string]func(context.Context, *peercache.Cache[string], string) error{
		"Get": func(ctx context.Context, c *peercache.Cache[string], key string) error {
			_, err := c.Get(ctx, key)
			return err
		},
		"GetMany": func(ctx context.Context, c *peercache.Cache[string], key string) error {
			values, err := c.GetMany(ctx, []string{key})
			if len(values) == 0 && err == nil {
				err = peercache.ErrNotFound
			}
			return err
		},
	}
	for _, opts := range []peercache.Options[string]{{}, {NearTTL: time.Hour}, {ReadReplicas: true}} {
		for name, read := range reads {
			t.Run(
				fmt.Sprintf("%s, NearTTL %v, ReadReplicas %v", name, opts.NearTTL, opts.ReadReplicas),
				func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						ctx := t.Context()
						c := peercachetest.NewCluster(t, 3)
						opts.IdleTTL = idle
						all := clustertest.NewCaches(t, c, opts)
						// Each of the three nodes reads one key. The fourth key is never
						// read.
						keys := clustertest.KeysOf(c, 4, 0, 1)
						for _, key := range keys {
							require.NoError(t, all[0].Set(ctx, key, "v"))
						}
						before, _, err := all[0].LookupEntry(ctx, keys[0])
						require.NoError(t, err)
						for range 20 { // Keep reading for five times the IdleTTL.
							time.Sleep(idle/4 + time.Second)
							for i, cache := range all {
								for range 3 {
									require.NoError(t, read(ctx, cache, keys[i]), "node %d", i)
								}
							}
						}
						require.Error(t, read(ctx, all[0], keys[3]))
						after, _, err := all[0].LookupEntry(ctx, keys[0])
						require.NoError(t, err)
						require.Equal(t, before.Version, after.Version)

						c.Kill(0)
						c.WaitAgree()
						for i, cache := range all[1:] {
							require.NoError(t, read(ctx, cache, keys[i+1]), "after a death, node %d", i+1)
						}
						time.Sleep(idle + time.Second)
						for i, cache := range all[1:] {
							require.Error(t, read(ctx, cache, keys[i+1]), "after a death, node %d", i+1)
						}
					})
				},
			)
		}
	}
}

// TestIdleTTLDoesNotExtendTTL checks that reads do not keep a value alive
// beyond its TTL, even on a member that received the value through a shard
// transfer.
func TestIdleTTLDoesNotExtendTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		source := &clustertest.Source{}
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{IdleTTL: 4 * time.Second, TTL: 20 * time.Second, Load: source.Load},
		)
		key := clustertest.KeyOf(c, 0, 1)
		start := time.Now()
		for time.Since(start) < 19*time.Second {
			clustertest.RequireAll(t, key, "value of "+key, all...)
			time.Sleep(time.Second)
		}
		require.EqualValues(t, 1, source.Calls.Load())
		c.Start(2) // The new node receives the entry through a shard transfer.
		c.WaitAgree()
		time.Sleep(time.Until(start.Add(20*time.Second + 10*time.Millisecond)))
		for _, cache := range all {
			_, ok, err := cache.Lookup(ctx, key)
			require.NoError(t, err)
			require.False(t, ok)
		}

		require.NoError(t, all[1].Set(ctx, key, "v", peercache.WithTTL(0)))
		e, _, err := all[1].LookupEntry(ctx, key)
		require.NoError(t, err)
		require.WithinDuration(t, time.Now().Add(4*time.Second), e.Expires, 10*time.Millisecond)
		require.NoError(t, clustertest.Err(all[1].Update(ctx, key, func(old string, ok bool) (string, error) {
			return old + "w", nil
		})))
		for range 30 {
			time.Sleep(time.Second)
			v, err := all[1].Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "vw", v)
		}
	})
}

// TestIdleTTLRenewsAllKeysOnReplicas checks that the primary sends its replicas
// a renewal for every key that is read, not just for the hot keys.
func TestIdleTTLRenewsAllKeysOnReplicas(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: time.Minute})
		keys := clustertest.KeysOf(c, 20_000, 0)
		values := make(map[string]string)
		for _, key := range keys {
			values[key] = "v"
		}
		require.NoError(t, all[0].SetMany(ctx, values))
		for range 10 {
			time.Sleep(20 * time.Second)
			got, err := all[0].GetMany(ctx, keys)
			require.NoError(t, err)
			require.Equal(t, len(keys), len(got))
		}
		c.Kill(0)
		c.WaitAgree()
		got, err := all[1].GetMany(ctx, keys)
		require.NoError(t, err)
		require.Equal(t, len(keys), len(got))
	})
}

// TestIdleTTLWhilePrimaryIsPaused checks that keys that are read while their
// primary is paused have not expired on the primary after it resumes.
func TestIdleTTLWhilePrimaryIsPaused(t *testing.T) {
	long.Medium(t)
	const idle = time.Minute
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: idle})
		keys := clustertest.KeysOf(c, 10, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[0].Set(ctx, key, "v"))
		}
		c.Pause(0)
		for range 6 {
			time.Sleep(idle / 4)
			for _, key := range keys {
				clustertest.RequireAll(t, key, "v", all[1], all[2])
			}
		}
		c.Resume(0)
		for i, key := range keys {
			if i%2 == 0 {
				c.WaitAgree()
			}
			require.NoError(t, clustertest.Err(all[1].Update(ctx, key, func(old string, ok bool) (string, error) {
				if !ok {
					return "", peercache.ErrNotFound
				}
				return old + "!", nil
			})))
			clustertest.RequireAll(t, key, "v!", all...)
		}
	})
}
