package main

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/alexedwards/scs/v2"
	"github.com/ulule/limiter/v3"
	"github.com/ulule/limiter/v3/drivers/store/common"

	"github.com/peercache/peercache"
)

// A sessionStore keeps the sessions of alexedwards/scs in a cache.
type sessionStore struct{ cache *peercache.Cache[[]byte] }

var _ scs.Store = sessionStore{}

func (s sessionStore) Find(token string) ([]byte, bool, error) {
	return s.cache.Lookup(context.Background(), token)
}

func (s sessionStore) Commit(token string, data []byte, expiry time.Time) error {
	return s.cache.Set(context.Background(), token, data, peercache.WithExpiry(expiry))
}

func (s sessionStore) Delete(token string) error { return s.cache.Delete(context.Background(), token) }

// A limitStore keeps the counters of ulule/limiter in a cache.
type limitStore struct{ cache *peercache.Cache[int64] }

var _ limiter.Store = limitStore{}

func (s limitStore) Get(ctx context.Context, key string, rate limiter.Rate) (limiter.Context, error) {
	return s.Increment(ctx, key, 1, rate)
}

func (s limitStore) Increment(ctx context.Context, key string, n int64, rate limiter.Rate) (limiter.Context, error) {
	e, err := peercache.Increment(ctx, s.cache, key, n, rate.Period)
	if errors.Is(err, peercache.ErrPartialWrite) {
		err = nil // The primary has counted the call, although a replica has not responded.
	}
	return limitState(e, rate), err
}

func (s limitStore) Peek(ctx context.Context, key string, rate limiter.Rate) (limiter.Context, error) {
	e, _, err := s.cache.LookupEntry(ctx, key)
	return limitState(e, rate), err
}

func (s limitStore) Reset(ctx context.Context, key string, rate limiter.Rate) (limiter.Context, error) {
	return limitState(peercache.Entry[int64]{}, rate), s.cache.Delete(ctx, key)
}

func limitState(e peercache.Entry[int64], rate limiter.Rate) limiter.Context {
	now := time.Now()
	return common.GetContextFromState(now, rate, cmp.Or(e.Expires, now.Add(rate.Period)), e.Value)
}
