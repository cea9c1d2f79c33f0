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
// entries that are no longer read. Keys that are set after a miss, as in a
// scan, do not displace such entries. A Store uses no goroutines or timers.
//
// # Garbage collection and resident memory
//
// On 64-bit Linux, macOS and the BSDs, a Store of at least 4 MiB keeps its
// entries and its index outside the Go heap. The garbage collector neither scans
// that memory nor counts it when it decides how much garbage may accumulate, so
// a Store needs no tuning. Its resident size is about MaxBytes when it is full,
// and up to a tenth more while the sizes of the values change. Free memory beyond
// that is returned to the operating system, although macOS and the BSDs reclaim
// it only under memory pressure.
//
// GOMEMLIMIT, runtime.MemStats and heap profiles do not see memory outside the
// Go heap. Use [Store.Stats] to monitor it. If you use GOMEMLIMIT, set it to
// the memory that the process may use minus 1.1 times MaxBytes.
//
// On other platforms, such as Windows, and in builds with the race detector, the
// entries are in pointer-free blocks on the Go heap. With the default GOGC, the
// process may then grow to twice MaxBytes. To prevent that, set GOMEMLIMIT to
// 1.125 times MaxBytes plus the memory that the rest of the program needs.
package lru
