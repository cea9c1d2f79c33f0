package main

import (
	"fmt"
	"slices"
)

// A Key holds a cache key as both a string and a byte slice, so that no
// benchmarked cache pays for a conversion.
type Key struct {
	Name  string
	Bytes []byte
}

// A Cache adapts an in-process cache to the local benchmarks. Get and Set may
// be called concurrently.
type Cache interface {
	// Get returns the value for k and reports whether it was found. Depending
	// on the cache's API, the value is shared, newly allocated, or copied into
	// the caller's reusable buffer dst.
	Get(k *Key, dst []byte) ([]byte, bool)
	// Set stores value, copying it if the underlying cache does. The caller
	// must not modify value afterwards.
	Set(k *Key, value []byte)
	Len() int
	Close()
}

// A Size is the capacity of a cache. Caches that can limit their entry count
// use Entries, and the rest use Bytes.
type Size struct {
	Entries int
	Bytes   int64
	// Synchronous makes the cache run admission and eviction before Set returns
	// instead of in the background, if the cache supports that.
	Synchronous bool
}

// A Factory creates empty instances of one cache implementation.
type Factory struct {
	Name string
	New  func(s Size) (Cache, error)
	// ByteBounded is true if the cache is limited by Size.Bytes and ignores
	// Size.Entries.
	ByteBounded bool
}

// factories returns a Factory for every cache in the local benchmarks.
func factories() []Factory {
	return slices.Concat(peercacheFactories(), heapFactories(), arenaFactories())
}

func factoryByName(name string) (Factory, error) {
	for _, m := range slices.Concat(factories(), leasedHitFactories()) {
		if m.Name == name {
			return m, nil
		}
	}
	return Factory{}, fmt.Errorf("unknown contender %q", name)
}

// localContenders returns the names of all in-process caches that are not
// listed in except.
func localContenders(except ...string) []string {
	var out []string
	for _, m := range factories() {
		if !slices.Contains(except, m.Name) {
			out = append(out, m.Name)
		}
	}
	return out
}

// numberedKey returns the 16-byte key with index i.
func numberedKey(i int) Key {
	name := fmt.Sprintf("user:%011d", i)
	return Key{name, []byte(name)}
}

func numberedKeys(n int) []Key {
	keys := make([]Key, n)
	for i := range keys {
		keys[i] = numberedKey(i)
	}
	return keys
}
