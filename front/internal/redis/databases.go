package redis

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
)

// numDatabases is the number of databases, which is Redis's default.
const numDatabases = 16

// CacheNames returns the cache name of each database, given the name of the first.
func CacheNames(first string) []string {
	names := []string{first}
	for index := 1; index < numDatabases; index++ {
		names = append(names, fmt.Sprintf("%s/db%d", first, index))
	}
	return names
}

// databases holds the key spaces that a client can select. Each database is a cache
// of its own, so that it can be scanned, counted and cleared separately. The
// caches are opened on first use. A member stores its share of a cache even if it
// has not opened the cache.
type databases struct {
	now func() int64 // see backend.NewDB
	all [numDatabases]atomic.Pointer[backend.DB]
}

func newDatabases(first *backend.DB, now func() int64) *databases {
	d := &databases{now: now}
	d.all[0].Store(first)
	return d
}

// opened returns the database with the given index, or nil if it is not open.
func (d *databases) opened(index int) *backend.DB { return d.all[index].Load() }

// open returns the database with the given index, and opens it if necessary.
func (d *databases) open(index int) (*backend.DB, error) {
	if db := d.opened(index); db != nil {
		return db, nil
	}
	first := d.opened(0)
	base := first.Cache.Options()
	name := CacheNames(first.Cache.Name())[index]
	opts := peercache.Options[backend.Item]{
		Codec:             base.Codec,
		Consistency:       base.Consistency,
		MaxBytes:          base.MaxBytes,
		IdleTTL:           base.IdleTTL,
		NearTTL:           base.NearTTL,
		DisableNearLeases: base.DisableNearLeases,
		ReadReplicas:      base.ReadReplicas,
	}
	cache, err := openCache(first.Cache.Node(), name, opts)
	if _, invalid := errors.AsType[*peercache.ConfigError](err); invalid {
		// Node.SetMaxBytes has lowered the node's limit below the inherited
		// MaxBytes. Retry without a limit for this cache.
		opts.MaxBytes = 0
		cache, err = openCache(first.Cache.Node(), name, opts)
	}
	if err != nil {
		return nil, err
	}
	d.all[index].CompareAndSwap(nil, backend.NewDB(cache, first.ReadThrough, d.now))
	return d.opened(index), nil
}

// openCache creates a cache, or returns the node's existing cache with that name.
func openCache[V any](node *peercache.Node, name string, opts peercache.Options[V]) (*peercache.Cache[V], error) {
	cache, err := peercache.New(node, name, opts)
	if errors.Is(err, peercache.ErrExists) {
		return peercache.LookupCache[V](node, name)
	}
	return cache, err
}

// clearAll clears all databases, including databases that only the clients of other
// members have used.
func (d *databases) clearAll(ctx context.Context) error {
	var g errgroup.Group
	for index := range numDatabases {
		g.Go(func() error {
			db, err := d.open(index)
			if err != nil {
				return err
			}
			return db.Clear(ctx)
		})
	}
	return g.Wait()
}
