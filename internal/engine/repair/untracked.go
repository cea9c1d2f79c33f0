package repair

import (
	"slices"
	"sync"
)

// Entries of a shard that is not filled yet are copied from several members, key by
// key or page by page, and count in no comparison before this node has heard all of
// them and takes over their marks. A source that dies before that takes its marks with
// it: the entry is here then, another holder may lack it, and the marks of the two are
// the same. So this node gives one more number of its own to a shard that holds
// something of such a source, and the others ask what it stands for.

// unmarked are the members from which something of a shard was copied, but from which the marks
// were not taken over yet. The zero value is ready. It may be used concurrently.
type untrackedSources struct {
	mu      sync.Mutex
	sources map[int][]uint64 // guarded by mu; incarnations, by shard

	restores restoreTable // from snapshots
}

// copied notes that something of a shard was copied from a member.
func (u *untrackedSources) add(shard int, source uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if slices.Contains(u.sources[shard], source) {
		return
	}
	if u.sources == nil {
		u.sources = make(map[int][]uint64)
	}
	u.sources[shard] = append(u.sources[shard], source)
}

// take forgets the sources of a shard, and returns them.
func (u *untrackedSources) take(shard int) []uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	sources := u.sources[shard]
	delete(u.sources, shard)
	return sources
}

// settleUnmarked is called when a shard is filled, with the sources that were heard
// to the end, and before it is copied from here, with none.
func (s *Shards) coverUntracked(shard int, fetches []*shardFetch) {
	for _, source := range s.untracked.take(shard) {
		if !slices.ContainsFunc(fetches, func(f *shardFetch) bool { return f.source == source }) {
			s.store.Vectors.NextSeq(shard)
			return
		}
	}
}
