package clients

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// connect returns a client with default settings for each address.
func connect(t *testing.T, addrs []string) (clients []*redis.Client) {
	for _, addr := range addrs {
		c := redis.NewClient(&redis.Options{Addr: addr})
		t.Cleanup(func() { c.Close() })
		clients = append(clients, c)
	}
	return clients
}

// concurrently calls f n times for each client, with one goroutine per client.
func concurrently(t *testing.T, clients []*redis.Client, n int, f func(*redis.Client) error) {
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() {
			for range n {
				if !assert.NoError(t, f(c)) {
					return
				}
			}
		})
	}
	wg.Wait()
}

func goRedisTransactions(t *testing.T, addrs []string) {
	ctx := t.Context()
	clients := connect(t, addrs)
	c := clients[0]
	other := clients[1]

	var count *redis.IntCmd
	_, err := c.TxPipelined(ctx, func(p redis.Pipeliner) error {
		count = p.Incr(ctx, "a")
		p.Expire(ctx, "a", time.Hour)
		p.Set(ctx, "b", "2", 0)
		return nil
	})
	require.NoError(t, err)
	require.EqualValues(t, 1, count.Val())
	require.Equal(t, []any{"1", "2"}, other.MGet(ctx, "a", "b").Val())
	require.Positive(t, other.TTL(ctx, "a").Val())

	commit := func(tx *redis.Tx, key string, value any) error {
		_, err := tx.TxPipelined(ctx, func(p redis.Pipeliner) error { return p.Set(ctx, key, value, 0).Err() })
		return err
	}
	err = c.Watch(ctx, func(tx *redis.Tx) error {
		require.NoError(t, other.Set(ctx, "a", "theirs", 0).Err())
		return commit(tx, "a", "mine")
	}, "a")
	require.ErrorIs(t, err, redis.TxFailedErr)
	require.Equal(t, "theirs", c.Get(ctx, "a").Val())

	increment := func(tx *redis.Tx) error {
		n, err := tx.Get(ctx, "n").Int()
		if err != nil && !errors.Is(err, redis.Nil) {
			return err
		}
		return commit(tx, "n", n+1)
	}
	concurrently(t, clients, 30, func(c *redis.Client) (err error) {
		for range 1000 {
			if err = c.Watch(ctx, increment, "n"); !errors.Is(err, redis.TxFailedErr) {
				break
			}
		}
		return err
	})
	require.Equal(t, "90", c.Get(ctx, "n").Val())
}

func redsyncMutex(t *testing.T, addrs []string) {
	clients := connect(t, addrs)
	// redsync derives its request timeout from the expiry.
	mutex := func(c *redis.Client) *redsync.Mutex {
		return redsync.New(goredis.NewPool(c)).NewMutex("lock", redsync.WithExpiry(time.Hour))
	}
	succeeds := func(ok bool, err error) {
		t.Helper()
		require.NoError(t, err)
		require.True(t, ok)
	}
	mine := mutex(clients[0])
	theirs := mutex(clients[1])
	require.NoError(t, mine.Lock())
	require.Error(t, theirs.TryLock())
	succeeds(mine.Extend())
	succeeds(mine.Unlock())
	require.NoError(t, theirs.TryLock())
	_, err := mine.Unlock()
	require.ErrorAs(t, err, new(*redsync.ErrTaken))
	succeeds(theirs.Unlock())
}

func redislockLock(t *testing.T, addrs []string) {
	ctx := t.Context()
	clients := connect(t, addrs)
	lock, err := redislock.Obtain(ctx, clients[0], "lock", time.Hour, nil)
	require.NoError(t, err)
	_, err = redislock.Obtain(ctx, clients[1], "lock", time.Hour, nil)
	require.ErrorIs(t, err, redislock.ErrNotObtained)
	require.NoError(t, lock.Refresh(ctx, 2*time.Hour, nil))
	ttl, err := lock.TTL(ctx)
	require.NoError(t, err)
	require.Greater(t, ttl, time.Hour)
	require.NoError(t, lock.Release(ctx))

	var holders atomic.Int64
	concurrently(t, clients, 5, func(c *redis.Client) error {
		_, err := redislock.Obtain(ctx, c, "lock", time.Hour, nil)
		if errors.Is(err, redislock.ErrNotObtained) {
			return nil
		}
		holders.Add(1)
		return err
	})
	require.EqualValues(t, 1, holders.Load())
	require.ErrorIs(t, lock.Release(ctx), redislock.ErrLockNotHeld)
}

func redisRateLimiter(t *testing.T, addrs []string) {
	ctx := t.Context()
	clients := connect(t, addrs)
	limit := redis_rate.Limit{Rate: 1, Period: time.Hour, Burst: 10}
	var allowed atomic.Int64
	concurrently(t, clients, 20, func(c *redis.Client) error {
		result, err := redis_rate.NewLimiter(c).Allow(ctx, "user", limit)
		if err == nil {
			allowed.Add(int64(result.Allowed))
		}
		return err
	})
	require.EqualValues(t, limit.Burst, allowed.Load())

	limiter := redis_rate.NewLimiter(clients[0])
	result, err := limiter.Allow(ctx, "user", limit)
	require.NoError(t, err)
	require.Positive(t, result.RetryAfter)
	require.NoError(t, limiter.Reset(ctx, "user"))
	result, err = limiter.AllowAtMost(ctx, "user", limit, 3)
	require.NoError(t, err)
	require.Equal(t, 3, result.Allowed)
}
