package main

import (
	"context"
	"errors"
	"time"

	"github.com/maypok86/otter/v2"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/parts"
	"github.com/peercache/peercache/lru"
)

func peercacheFactories() []Factory {
	return []Factory{
		{Name: "peercache Cache", ByteBounded: true, New: func(s Size) (Cache, error) {
			return newNode(s.Bytes, 0)
		}},
		{Name: "peercache Cache, tiny near cache", ByteBounded: true, New: func(s Size) (Cache, error) {
			return newNode(s.Bytes, 8<<10)
		}},
		{Name: "peercache lru", ByteBounded: true, New: func(s Size) (Cache, error) {
			return lruStore{lru.New(lru.Options{MaxBytes: s.Bytes})}, nil
		}},
		{Name: "peercache lru, buffer", ByteBounded: true, New: func(s Size) (Cache, error) {
			return lruStoreAppend{lruStore{lru.New(lru.Options{MaxBytes: s.Bytes})}}, nil
		}},
	}
}

// leasedHitFactories returns the two sides of the head-to-head comparison of
// leased hits. They take part in no other section.
func leasedHitFactories() []Factory {
	return []Factory{
		{Name: "peercache Cache, leased", New: newHolder},
		{Name: "otter with expiry", New: func(s Size) (Cache, error) {
			return newOtter(s, otter.ExpiryWriting[string, []byte](time.Hour))
		}},
	}
}

type lruStore struct{ s *lru.Store }

func (c lruStore) Get(k *Key, _ []byte) ([]byte, bool) { return c.s.Get(k.Name) }
func (c lruStore) Set(k *Key, value []byte)            { _ = c.s.Set(k.Name, value) }
func (c lruStore) Len() int                            { return c.s.Len() }
func (c lruStore) Close()                              { c.s.Close() }

type lruStoreAppend struct{ lruStore }

func (c lruStoreAppend) Get(k *Key, dst []byte) ([]byte, bool) { return c.s.Append(dst[:0], k.Name) }

// singleNode adapts a one-node peercache cluster to the Cache interface.
type singleNode struct {
	n   *peercache.Node
	c   *peercache.Cache[[]byte]
	ctx context.Context
}

// newNode starts a node with one cache. If nearBytes is not zero, it limits the
// size of the near cache.
func newNode(maxBytes, nearBytes int64) (Cache, error) {
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{MaxBytes: maxBytes})
	if err != nil {
		return nil, err
	}
	c, err := peercache.New(n, "bench", peercache.Options[[]byte]{})
	if err != nil {
		return nil, err
	}
	p := parts.Of(n)
	p.Memory.LimitNear(p.Store.Namespaces.Registrations()[0], nearBytes)
	return singleNode{n, c, ctx}, nil
}

func (c singleNode) Get(k *Key, _ []byte) ([]byte, bool) {
	v, err := c.c.Get(c.ctx, k.Name)
	return v, err == nil
}
func (c singleNode) Set(k *Key, value []byte) { _ = c.c.Set(c.ctx, k.Name, value) }
func (c singleNode) Len() int                 { return int(c.c.Stats().Entries) }
func (c singleNode) Close()                   { _ = c.n.Close() }

// A holder is a member that owns practically no keys, so that its hits are on
// leased copies. The keys belong to a second member in the same process.
type holder struct {
	singleNode
	owner *peercache.Node
}

func newHolder(s Size) (Cache, error) {
	ctx := context.Background()
	config := peercache.Config{Listen: "127.0.0.1:0", MaxBytes: s.Bytes, ReplicationFactor: 1, Weight: 1 << 16}
	owner, err := peercache.Start(ctx, config)
	if err != nil {
		return nil, err
	}
	config.Join = []string{owner.Addr()}
	config.Weight = 1
	n, err := peercache.Start(ctx, config)
	if err != nil {
		return nil, errors.Join(err, owner.Close())
	}
	h := holder{singleNode{n: n, ctx: ctx}, owner}
	if err = n.WaitMembers(ctx, 2); err == nil {
		h.c, err = peercache.New(n, "bench", peercache.Options[[]byte]{TTL: time.Hour})
	}
	if err != nil {
		h.Close()
		return nil, err
	}
	return h, nil
}

func (h holder) Close() {
	h.singleNode.Close()
	_ = h.owner.Close()
}
