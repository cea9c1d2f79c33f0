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
	maxHotKeys     = 512              // keys of a cache that are counted at a time
	maxHotKeyBytes = 128              // bytes that are kept of a key
	hotWindow      = 10 * time.Second // after which what was read earlier counts half
)

// Hot finds the keys of a cache that are read most, while somebody asks for them. Until then a read
// costs one look at most.
//
// It counts by Misra and Gries (Finding repeated elements, 1982): a key that finds no room takes from
// all others what it has itself. So one that has more than a part in 512 of all reads is found, and
// none is counted too high.
type HotKeyTracker struct{ keys atomic.Pointer[hotKeyCounts] }

type hotKeyCounts struct {
	mu    sync.Mutex
	start time.Duration      // guarded by mu, like counts
	reads map[uint64]*HotKey // by hash
}

// A HotKey is one that was read so many times.
type HotKey struct {
	Hash  uint64
	Name  string // its first 128 bytes
	Reads int64
}

// NoteRead counts reads of a key by this process, if somebody wants to know.
func (s *Namespace) RecordRead(key string, reads int64) {
	if k := s.Hot.keys.Load(); k != nil {
		k.add(ring.Hash(s.Keyspace, key), key, reads)
	}
}

func (k *hotKeyCounts) add(hash uint64, key string, reads int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if known := k.reads[hash]; known != nil {
		known.Reads += reads
		return
	}
	if len(k.reads) >= maxHotKeys {
		minReads := reads
		for _, other := range k.reads {
			minReads = min(minReads, other.Reads)
		}
		for hash, other := range k.reads {
			if other.Reads -= minReads; other.Reads == 0 {
				delete(k.reads, hash)
			}
		}
		if reads -= minReads; reads == 0 {
			return
		}
	}
	k.reads[hash] = &HotKey{hash, strings.Clone(key[:min(len(key), maxHotKeyBytes)]), reads}
}

// Top returns the keys that were read most, the first most, and for how long they were counted. The
// first call begins to count, and finds none.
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
	slices.SortFunc(top, func(a, b HotKey) int { return cmp.Or(cmp.Compare(b.Reads, a.Reads), cmp.Compare(a.Hash, b.Hash)) })
	top = top[:min(len(top), limit)]
	if window = now - k.start; window > hotWindow {
		k.start += window / 2
		for hash, key := range k.reads {
			if key.Reads /= 2; key.Reads == 0 {
				delete(k.reads, hash)
			}
		}
	}
	return top, window
}

// Stop forgets all, and counts no more.
func (h *HotKeyTracker) Stop() { h.keys.Store(nil) }
