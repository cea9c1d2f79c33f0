package clustertest

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/peercachetest"
)

// OwnersOf returns the indexes of the nodes that own a key of the cache
// "things", primary first, as the first running node sees them.
func OwnersOf(c *peercachetest.Cluster, key string) []int {
	var numbers []int
	for _, m := range c.Running()[0].Owners("things", key) {
		numbers = append(numbers, slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
			return n.Self().Incarnation == m.Incarnation
		}))
	}
	return numbers
}

// KeysOf returns count keys of the cache "things" whose owner lists start with
// the given node indexes, primary first. It panics if no shard has these
// owners, which is likely in a large cluster with the build tag fewshards.
func KeysOf(c *peercachetest.Cluster, count int, owners ...int) []string {
	var keys []string
	for i := 0; len(keys) < count; i++ {
		if len(keys) == 0 && i > 32*ring.Shards {
			panic(fmt.Sprint("clustertest: no shard has the owners ", owners))
		}
		key := fmt.Sprint("key-", i)
		if all := OwnersOf(c, key); len(all) >= len(owners) && slices.Equal(all[:len(owners)], owners) {
			keys = append(keys, key)
		}
	}
	return keys
}

// KeyOf is like KeysOf, but returns a single key.
func KeyOf(c *peercachetest.Cluster, owners ...int) string { return KeysOf(c, 1, owners...)[0] }

// GetAll reads a key from the given number of concurrent callers, spread over
// the caches, and fails the test unless every call returns want.
func GetAll(t *testing.T, callers int, key, want string, all ...*peercache.Cache[string]) {
	t.Helper()
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			v, err := all[i%len(all)].Get(t.Context(), key)
			if err != nil || v != want {
				t.Errorf("Get %q: %q, %v", key, v, err)
			}
		})
	}
	wg.Wait()
}

// NewCaches creates the cache "things" on every node of a cluster.
func NewCaches[V any](t *testing.T, c *peercachetest.Cluster, opts peercache.Options[V]) []*peercache.Cache[V] {
	t.Helper()
	all := make([]*peercache.Cache[V], len(c.Nodes))
	for i, n := range c.Nodes {
		all[i] = NewCache(t, n, opts)
	}
	return all
}

// NewCache creates the cache "things" on a node.
func NewCache[V any](t *testing.T, n *peercache.Node, opts peercache.Options[V]) *peercache.Cache[V] {
	t.Helper()
	c, err := peercache.New(n, "things", opts)
	require.NoError(t, err)
	return c
}

// Mismatches lists the keys of the cache "things" whose owners hold different
// entries.
func Mismatches(c *peercachetest.Cluster) []string {
	held := make(map[uint64]map[string]string)
	keys := make(map[string]bool)
	for _, n := range c.Running() {
		dump := InternalsOf(n).Dump("things")
		held[n.Self().Incarnation] = dump
		for key := range dump {
			keys[key] = true
		}
	}
	var mismatches []string
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		var lines []string
		owners := c.Running()[0].Owners("things", key)
		for _, m := range owners {
			lines = append(lines, held[m.Incarnation][key])
		}
		if len(slices.Compact(slices.Clone(lines))) > 1 {
			mismatches = append(mismatches, fmt.Sprintf("%s: %s", key, strings.Join(lines, " | ")))
		}
	}
	return mismatches
}

// RequireOwnersAgree waits briefly for replication, then fails the test if
// there are any [Mismatches].
func RequireOwnersAgree(t *testing.T, c *peercachetest.Cluster) {
	t.Helper()
	time.Sleep(200 * time.Millisecond)
	mismatches := Mismatches(c)
	require.Empty(t, mismatches[:min(len(mismatches), 5)], "%d keys", len(mismatches))
}

// RequireAll fails the test unless Get returns want from every cache.
func RequireAll(t *testing.T, key, want string, all ...*peercache.Cache[string]) {
	t.Helper()
	for i, cache := range all {
		v, err := cache.Get(t.Context(), key)
		require.NoError(t, err, "cache %d", i)
		require.Equal(t, want, v, "cache %d", i)
	}
}

// LargeValue returns an incompressible value of size bytes.
func LargeValue(size int, seed uint64) string {
	b := make([]byte, size)
	rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)}).Read(b)
	return string(b)
}

// PrefixedValues returns count keys and values that start with prefix.
func PrefixedValues(prefix string, count int) map[string]string {
	values := make(map[string]string)
	for i := range count {
		values[fmt.Sprint(prefix, i)] = fmt.Sprint(prefix, " value ", i)
	}
	return values
}

// RequireLarge checks that key has the given value, without printing the value
// on failure.
func RequireLarge(t *testing.T, cache *peercache.Cache[string], key, value string) {
	t.Helper()
	v, err := cache.Get(t.Context(), key)
	require.NoError(t, err)
	require.True(t, v == value, "value mismatch: got %d bytes, want %d", len(v), len(value))
}

// NumberedKeys returns the keys that consist of prefix and a number from 0 to count-1.
func NumberedKeys(prefix string, count int) (keys []string) {
	for i := range count {
		keys = append(keys, fmt.Sprint(prefix, i))
	}
	return keys
}

// NumberedValues returns a map with the keys "0" to count-1, all with the value
// "v".
func NumberedValues(count int) map[string]string {
	values := make(map[string]string)
	for i := range count {
		values[fmt.Sprint(i)] = "v"
	}
	return values
}
