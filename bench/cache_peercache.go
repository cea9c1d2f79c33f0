package main

import (
	"context"
	"fmt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/lru"
)

func peercacheFactories() []Factory {
	return []Factory{
		{Name: "peercache Cache", ByteBounded: true, New: func(s Size) (Cache, error) {
			return newNode(s.Bytes, 1)
		}},
		{Name: "peercache Cache, tiny near cache", ByteBounded: true, New: func(s Size) (Cache, error) {
			return newNode(s.Bytes, 4000)
		}},
		{Name: "peercache lru", ByteBounded: true, New: func(s Size) (Cache, error) {
			return lruStore{lru.New(lru.Options{MaxBytes: s.Bytes})}, nil
		}},
		{Name: "peercache lru, buffer", ByteBounded: true, New: func(s Size) (Cache, error) {
			return lruStoreAppend{lruStore{lru.New(lru.Options{MaxBytes: s.Bytes})}}, nil
		}},
	}
}

type lruStore struct{ s *lru.Store }

func (c lruStore) Get(k *Key, _ []byte) ([]byte, bool) { return c.s.Get(k.Name) }
func (c lruStore) Set(k *Key, value []byte)            { _ = c.s.Set(k.Name, value) }
func (c lruStore) Len() int                            { return c.s.Len() }
func (c lruStore) Close()                              {}

type lruStoreAppend struct{ lruStore }

func (c lruStoreAppend) Get(k *Key, dst []byte) ([]byte, bool) { return c.s.Append(dst[:0], k.Name) }

// singleNode adapts a one-node peercache cluster to the Cache interface.
type singleNode struct {
	n   *peercache.Node
	c   *peercache.Cache[[]byte]
	ctx context.Context
}

// newNode starts a node, creates the given number of caches on it, and returns
// the first cache. All caches share the near cache's memory budget, so creating
// thousands of them makes most reads miss the near cache.
func newNode(maxBytes int64, caches int) (Cache, error) {
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{MaxBytes: maxBytes})
	if err != nil {
		return nil, err
	}
	c, err := peercache.New(n, "bench", peercache.Options[[]byte]{})
	for i := 1; i < caches && err == nil; i++ {
		_, err = peercache.New(n, fmt.Sprint("other", i), peercache.Options[[]byte]{})
	}
	if err != nil {
		return nil, err
	}
	return singleNode{n, c, ctx}, nil
}

func (c singleNode) Get(k *Key, _ []byte) ([]byte, bool) {
	v, err := c.c.Get(c.ctx, k.Name)
	return v, err == nil
}
func (c singleNode) Set(k *Key, value []byte) { _ = c.c.Set(c.ctx, k.Name, value) }
func (c singleNode) Len() int                 { return int(c.c.Stats().Entries) }
func (c singleNode) Close()                   { _ = c.n.Close() }
