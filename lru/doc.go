// Package lru provides an in-memory cache of byte slices with a hard memory
// limit, per-entry expiry, scan resistance and very low garbage collection
// overhead. It is the storage engine of a peercache node, made available to
// programs that need only a local cache.
//
//	store := lru.New(lru.Options{MaxBytes: 64 << 20})
//	err := store.Set("greeting", []byte("hello"))
//	value, ok := store.Get("greeting")
//
// # Memory limit and eviction
//
// MaxBytes is a hard limit. It covers the entries, the index and every other
// structure that grows with use, including the allocator's rounding. Memory is
// counted before it is allocated, and is allocated on demand. A full Store uses
// a few percent less than its limit. Each entry needs about 40 bytes in
// addition to its key and value, plus 6 bytes if it has a TTL and about 6 more
// once the Store starts evicting.
//
// Any entry may be evicted at any time. The eviction policy is a variant of
// S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction",
// 2023), which retains entries that are read repeatedly and quickly evicts
// entries that are read only once. Writes do not count as reads. New keys that
// are set without a preceding miss, as in a session store, gradually displace
// entries that are no longer read. Keys that are set after a miss, as in a scan,
// do not. A Store uses no goroutines or timers.
//
// # Garbage collection
//
// Entries are stored in pointer-free blocks on the Go heap, so a Store adds
// only about a millisecond to a garbage collection cycle regardless of its
// size. The blocks do affect the collector's pacing, however. With the default
// GOGC of 100, the heap grows to twice the live memory, and a full Store is
// live memory. For example, a program with a 512 MiB Store and a high
// allocation rate peaked at 1,044 MiB.
//
// To avoid this, use GOMEMLIMIT or debug.SetMemoryLimit to set a limit of 1.125
// times MaxBytes plus the memory that the rest of the program needs. With a
// limit of 624 MiB, the example program used 624 MiB, and the collector ran
// twice per second instead of once every two seconds. A 10 GiB Store needs a
// limit of 11.25 GiB plus the rest of the program, and may use 20 GiB without a
// limit.
package lru
