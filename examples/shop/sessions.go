package main

import (
	"context"
	"time"

	"github.com/alexedwards/scs/v2"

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
