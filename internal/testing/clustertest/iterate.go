package clustertest

import (
	"iter"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// Keys returns the sorted keys of a cache.
func Keys[V any](t *testing.T, cache *peercache.Cache[V]) (keys []string) {
	t.Helper()
	for key, err := range cache.Keys(t.Context(), "") {
		require.NoError(t, err)
		keys = append(keys, key)
	}
	slices.Sort(keys)
	return keys
}

// Entries iterates over the entries of a cache, and fails the test on an error.
func Entries[V any](t *testing.T, cache *peercache.Cache[V]) iter.Seq2[string, peercache.Entry[V]] {
	return func(yield func(string, peercache.Entry[V]) bool) {
		for e, err := range cache.All(t.Context(), "") {
			require.NoError(t, err)
			if !yield(e.Key, e) {
				return
			}
		}
	}
}

// Err returns the error of a call that has two results.
func Err[T any](_ T, err error) error { return err }
