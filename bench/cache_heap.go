package main

import (
	"context"
	"sync"

	theine "github.com/Yiling-J/theine-go"
	"github.com/dgraph-io/ristretto/v2"
	"github.com/golang/groupcache"
	grouplru "github.com/golang/groupcache/lru"
	hashilru "github.com/hashicorp/golang-lru/v2"
	"github.com/maypok86/otter/v2"
)

// heapFactories returns the caches that store each entry as a heap object. Most
// of them are limited by entry count and copy neither keys nor values.
func heapFactories() []Factory {
	return []Factory{
		{Name: "otter", New: func(s Size) (Cache, error) { return newOtter(s, nil) }},
		{Name: "theine", New: newTheine},
		{Name: "ristretto", New: newRistretto},
		{Name: "golang-lru", New: newHashi},
		{Name: "groupcache lru", New: newGroupLRU},
		{Name: "groupcache Get", ByteBounded: true, New: newGroup},
		{Name: "sync.Map", New: func(Size) (Cache, error) { return &syncMap{}, nil }},
		{Name: "mutex map", New: func(Size) (Cache, error) { return &mutexMap{m: map[string][]byte{}}, nil }},
	}
}

type otterCache struct{ c *otter.Cache[string, []byte] }

// newOtter returns an otter cache. If expiry is nil, entries do not expire.
func newOtter(s Size, expiry otter.ExpiryCalculator[string, []byte]) (Cache, error) {
	o := &otter.Options[string, []byte]{MaximumSize: s.Entries, ExpiryCalculator: expiry}
	if s.Synchronous {
		o.Executor = func(f func()) { f() }
	}
	c, err := otter.New(o)
	return otterCache{c}, err
}

func (c otterCache) Get(k *Key, _ []byte) ([]byte, bool) { return c.c.GetIfPresent(k.Name) }
func (c otterCache) Set(k *Key, value []byte)            { c.c.Set(k.Name, value) }
func (c otterCache) Len() int                            { c.c.CleanUp(); return c.c.EstimatedSize() }
func (c otterCache) Close()                              { c.c.StopAllGoroutines() }

type theineCache struct {
	c     *theine.Cache[string, []byte]
	exact bool
}

func newTheine(s Size) (Cache, error) {
	c, err := theine.NewBuilder[string, []byte](int64(s.Entries)).Build()
	return theineCache{c, s.Synchronous}, err
}

func (c theineCache) Get(k *Key, _ []byte) ([]byte, bool) { return c.c.Get(k.Name) }
func (c theineCache) Set(k *Key, value []byte) {
	c.c.Set(k.Name, value, 1)
	if c.exact {
		c.c.Wait()
	}
}
func (c theineCache) Len() int { c.c.Wait(); return c.c.Len() }
func (c theineCache) Close()   { c.c.Close() }

type ristrettoCache struct {
	c     *ristretto.Cache[string, []byte]
	exact bool
}

func newRistretto(s Size) (Cache, error) {
	c, err := ristretto.NewCache(&ristretto.Config[string, []byte]{
		NumCounters: int64(10 * s.Entries), MaxCost: int64(s.Entries), BufferItems: 64, IgnoreInternalCost: true,
	})
	return ristrettoCache{c, s.Synchronous}, err
}

func (c ristrettoCache) Get(k *Key, _ []byte) ([]byte, bool) { return c.c.Get(k.Name) }
func (c ristrettoCache) Set(k *Key, value []byte) {
	c.c.Set(k.Name, value, 1)
	if c.exact {
		c.c.Wait()
	}
}
func (c ristrettoCache) Len() int {
	c.c.Wait()
	return int(c.c.MaxCost() - c.c.RemainingCost())
}
func (c ristrettoCache) Close() { c.c.Close() }

type hashiCache struct {
	c *hashilru.Cache[string, []byte]
}

func newHashi(s Size) (Cache, error) {
	c, err := hashilru.New[string, []byte](s.Entries)
	return hashiCache{c}, err
}

func (c hashiCache) Get(k *Key, _ []byte) ([]byte, bool) { return c.c.Get(k.Name) }
func (c hashiCache) Set(k *Key, value []byte)            { c.c.Add(k.Name, value) }
func (c hashiCache) Len() int                            { return c.c.Len() }
func (c hashiCache) Close()                              {}

// groupLRU is groupcache's LRU list, guarded by a mutex as it is in groupcache.
type groupLRU struct {
	mu sync.Mutex
	c  *grouplru.Cache // guarded by mu
}

func newGroupLRU(s Size) (Cache, error) { return &groupLRU{c: grouplru.New(s.Entries)}, nil }

func (c *groupLRU) Get(k *Key, _ []byte) ([]byte, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	v, ok := c.c.Get(k.Name)
	if !ok {
		return nil, false
	}
	return v.([]byte), true
}

func (c *groupLRU) Set(k *Key, value []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.c.Add(k.Name, value)
}

func (c *groupLRU) Len() int { c.mu.Lock(); defer c.mu.Unlock(); return c.c.Len() }
func (c *groupLRU) Close()   {}

// group adapts a groupcache group that has no peers to the Cache interface.
// Because groupcache cannot store a value directly, the adapter's Set triggers
// a load and makes the loader return the value.
type group struct {
	g     *groupcache.Group
	mu    sync.Mutex
	value []byte // value for the loader to return; guarded by mu
	load  bool   // whether a Set is in progress; guarded by mu
	ctx   context.Context
}

func newGroup(s Size) (Cache, error) {
	c := &group{ctx: context.Background()}
	getter := groupcache.GetterFunc(func(_ context.Context, _ string, dest groupcache.Sink) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		if !c.load {
			return errMiss
		}
		return dest.SetBytes(c.value)
	})
	c.g = groupcache.NewGroup("bench", s.Bytes, getter)
	return c, nil
}

type missError struct{}

func (missError) Error() string { return "miss" }

var errMiss error = missError{}

func (c *group) Get(k *Key, _ []byte) ([]byte, bool) {
	var v []byte
	err := c.g.Get(c.ctx, k.Name, groupcache.AllocatingByteSliceSink(&v))
	return v, err == nil
}

func (c *group) Set(k *Key, value []byte) {
	c.mu.Lock()
	c.value = value
	c.load = true
	c.mu.Unlock()
	var v groupcache.ByteView
	_ = c.g.Get(c.ctx, k.Name, groupcache.ByteViewSink(&v))
	c.mu.Lock()
	c.load = false
	c.mu.Unlock()
}

func (c *group) Len() int { return int(c.g.CacheStats(groupcache.MainCache).Items) }
func (c *group) Close()   {}

// syncMap is an unbounded cache. Like mutexMap, it never evicts, so it serves
// as a baseline for the cost of eviction in the other caches.
type syncMap struct{ m sync.Map }

func (c *syncMap) Get(k *Key, _ []byte) ([]byte, bool) {
	v, ok := c.m.Load(k.Name)
	if !ok {
		return nil, false
	}
	return v.([]byte), true
}
func (c *syncMap) Set(k *Key, value []byte) { c.m.Store(k.Name, value) }
func (c *syncMap) Len() int {
	n := 0
	c.m.Range(func(any, any) bool { n++; return true })
	return n
}
func (c *syncMap) Close() {}

type mutexMap struct {
	mu sync.Mutex
	m  map[string][]byte // guarded by mu
}

func (c *mutexMap) Get(k *Key, _ []byte) ([]byte, bool) {
	c.mu.Lock()
	v, ok := c.m[k.Name]
	c.mu.Unlock()
	return v, ok
}
func (c *mutexMap) Set(k *Key, value []byte) {
	c.mu.Lock()
	c.m[k.Name] = value
	c.mu.Unlock()
}
func (c *mutexMap) Len() int { c.mu.Lock(); defer c.mu.Unlock(); return len(c.m) }
func (c *mutexMap) Close()   {}
