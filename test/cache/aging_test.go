package cache

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// An agingCluster is a full cluster whose entries have all been read.
type agingCluster struct {
	t      *testing.T
	caches []*peercache.Cache[string]
	value  string
	old    []string // keys that were readable once the cluster was full
}

func newAgingCluster(t *testing.T, members, replicas int, withLoader bool) *agingCluster {
	const maxBytes, valueBytes = 1 << 20, 1000
	c := peercachetest.NewCluster(t, members, func(_ int, cfg *peercache.Config) {
		cfg.MaxBytes = maxBytes
		cfg.ReplicationFactor = replicas
	})
	a := &agingCluster{t: t, value: clustertest.LargeValue(valueBytes, 1)}
	var options peercache.Options[string]
	if withLoader {
		options.Load = func(context.Context, string) (string, error) { return a.value, nil }
	}
	a.caches = clustertest.NewCaches(t, c, options)
	written := prefixedKeys("old", maxBytes/valueBytes*members/replicas)
	for i, key := range written {
		a.set(i, key)
	}
	a.old = a.readable(written)
	return a
}

func prefixedKeys(prefix string, n int) []string {
	keys := make([]string, n)
	for i := range keys {
		keys[i] = fmt.Sprint(prefix, i)
	}
	return keys
}

// set writes a key through the i'th member, modulo the number of members. It
// lets time pass, so that reads are reported to the replicas.
func (a *agingCluster) set(i int, key string) {
	require.NoError(a.t, a.caches[i%len(a.caches)].Set(a.t.Context(), key, a.value))
	time.Sleep(2 * time.Millisecond)
}

// lookup reads a key through the i'th member, modulo the number of members.
func (a *agingCluster) lookup(i int, key string) bool {
	_, found, err := a.caches[i%len(a.caches)].Lookup(a.t.Context(), key)
	require.NoError(a.t, err)
	return found
}

// readable reads each key once and returns the keys that were found.
func (a *agingCluster) readable(keys []string) (found []string) {
	for i, key := range keys {
		if a.lookup(i, key) {
			found = append(found, key)
		}
	}
	return found
}

// requireReadable checks that at least the given share of keys is readable.
func (a *agingCluster) requireReadable(name string, keys []string, share float64) {
	got := float64(len(a.readable(keys))) / float64(len(keys))
	a.t.Logf("%s: %.3f of %d readable", name, got, len(keys))
	require.GreaterOrEqual(a.t, got, share, name)
}

// forEachAgingCluster runs test on a single node and on a replicated cluster.
func forEachAgingCluster(t *testing.T, withLoader bool, test func(*agingCluster)) {
	long.Test(t)
	for _, size := range []struct{ members, replicas int }{{1, 1}, {3, 2}} {
		t.Run(fmt.Sprint(size.members, " members"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				test(newAgingCluster(t, size.members, size.replicas, withLoader))
			})
		})
	}
}

// TestWritesDisplaceUnusedEntries checks that ten cache sizes of writes replace
// the entries that are no longer read, and keep the entries that are.
func TestWritesDisplaceUnusedEntries(t *testing.T) {
	forEachAgingCluster(t, false, func(a *agingCluster) {
		capacity := len(a.old)
		// Owners evict independently, so choose hot keys that every member can
		// read.
		hot := slices.DeleteFunc(slices.Clone(a.old[:capacity/10]), func(key string) bool {
			for i := range a.caches {
				if !a.lookup(i, key) {
					return true
				}
			}
			return false
		})
		for range 3 {
			a.readable(hot)
			time.Sleep(time.Second)
		}
		written := prefixedKeys("new", 10*capacity)
		for i, key := range written {
			a.set(i, key)
			if i%10 == 0 {
				a.lookup(0, hot[i/10%len(hot)])
			}
		}
		a.requireReadable("hot keys", hot, 0.95)
		a.requireReadable("recent writes", written[9*capacity:], 0.8)
	})
}

// TestSessionsSurviveUntilRead checks that a full cache adapts to keys that are
// read once, half a cache size of writes after they were written.
func TestSessionsSurviveUntilRead(t *testing.T) {
	forEachAgingCluster(t, false, func(a *agingCluster) {
		capacity := len(a.old)
		written := prefixedKeys("new", 10*capacity)
		hits := 0
		for i, key := range written {
			a.set(i, key)
			if i >= capacity/2 && a.lookup(i, written[i-capacity/2]) && i >= 9*capacity {
				hits++
			}
		}
		a.t.Logf("%d hits in %d reads", hits, capacity)
		require.Greater(a.t, hits, capacity*9/10)
	})
}

// TestScansKeepUnusedEntries checks that a long scan does not flush a full
// cache, although replicas receive its values without having seen the misses.
func TestScansKeepUnusedEntries(t *testing.T) {
	t.Run("loader", func(t *testing.T) {
		forEachAgingCluster(t, true, func(a *agingCluster) {
			for i, key := range prefixedKeys("new", 10*len(a.old)) {
				_, err := a.caches[i%len(a.caches)].Get(a.t.Context(), key)
				require.NoError(a.t, err)
			}
			a.requireReadable("old keys", a.old, 0.5)
		})
	})
	t.Run("set after miss", func(t *testing.T) {
		forEachAgingCluster(t, false, func(a *agingCluster) {
			for i, key := range prefixedKeys("new", 10*len(a.old)) {
				a.lookup(i, key)
				a.set(i, key)
			}
			a.requireReadable("old keys", a.old, 0.5)
		})
	})
}
