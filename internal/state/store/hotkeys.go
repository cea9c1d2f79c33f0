package store

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
)

const (
	maxHotKeys     = 512              // maximum keys tracked per cache
	maxHotKeyBytes = 128              // keys are truncated to this length
	hotWindow      = 10 * time.Second // age at which read counts are halved
)

// A HotKeyTracker finds the most frequently read keys of a cache. It is
// inactive until Top is called, and costs at most one atomic load per read
// while inactive.
//
// It uses the Misra-Gries algorithm (Misra and Gries, "Finding repeated
// elements", 1982). When the table is full, a read of an untracked key
// decrements the count of every key, including the new key. Every key that
// accounts for more than 1/512 of all reads is therefore found, and no count is
// an overestimate.
type HotKeyTracker struct{ keys atomic.Pointer[hotKeyCounts] }

type hotKeyCounts struct {
	mu    sync.Mutex
	start time.Duration      // start of the window; guarded by mu
	reads map[uint64]*HotKey // keyed by hash; guarded by mu
}

// A HotKey is a frequently read key with its estimated number of reads.
type HotKey struct {
	Hash  uint64
	Name  string // the key, truncated to 128 bytes
	Reads int64
	// Variance is the variance of Reads as an estimate. It is the sum of the squared weights
	// of the samples, as for a compound Poisson process.
	Variance float64
}

// RecordRead records one sample that stands for the given number of reads of key, if hot
// key tracking is active.
func (s *Namespace) RecordRead(key string, reads int64) {
	if k := s.Hot.keys.Load(); k != nil {
		k.add(ring.Hash(s.Keyspace, key), key, reads)
	}
}

func (k *hotKeyCounts) add(hash uint64, key string, reads int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	variance := float64(reads * reads)
	if known := k.reads[hash]; known != nil {
		known.Reads += reads
		known.Variance += variance
		return
	}
	if len(k.reads) >= maxHotKeys {
		minReads := reads
		for _, other := range k.reads {
			minReads = min(minReads, other.Reads)
		}
		for hash, other := range k.reads {
			other.Reads -= minReads
			if other.Reads == 0 {
				delete(k.reads, hash)
			}
		}
		reads -= minReads
		if reads == 0 {
			return
		}
	}
	k.reads[hash] = &HotKey{hash, strings.Clone(key[:min(len(key), maxHotKeyBytes)]), reads, variance}
}

// Top returns up to limit keys in descending order of reads, and the length of
// the window over which the reads were counted. The first call starts tracking
// and returns no keys.
func (h *HotKeyTracker) Top(limit int, now time.Duration) (top []HotKey, window time.Duration) {
	k := h.keys.Load()
	if k == nil {
		h.keys.CompareAndSwap(nil, &hotKeyCounts{start: now, reads: make(map[uint64]*HotKey)})
		return nil, 0
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, key := range k.reads {
		top = append(top, *key)
	}
	slices.SortFunc(top, func(a, b HotKey) int {
		return cmp.Or(cmp.Compare(b.Reads, a.Reads), cmp.Compare(a.Hash, b.Hash))
	})
	top = top[:min(len(top), limit)]
	window = now - k.start
	if window > hotWindow {
		k.start += window / 2
		for hash, key := range k.reads {
			key.Reads /= 2
			key.Variance /= 4
			if key.Reads == 0 {
				delete(k.reads, hash)
			}
		}
	}
	return top, window
}

// Stop stops tracking and discards all counts.
func (h *HotKeyTracker) Stop() { h.keys.Store(nil) }
