package repair

import (
	"slices"
	"sync"
)

// A syncing shard receives entries from several sources, through read repair
// and shard transfer. The local version vector does not cover these entries
// until the sync finishes and the sources' vectors are merged. If a source dies
// before then, its vector is lost. Another replica could then lack the entries
// and still have the same version vector as this node. To expose the
// difference, this node takes a new sequence number for the shard, which makes
// the other replicas fetch from it.

// untrackedSources records the members from which entries were copied but whose
// version vectors have not been merged yet. It is safe for concurrent use, and
// the zero value is ready to use.
type untrackedSources struct {
	mu sync.Mutex
	// sources holds the members' incarnations, by shard. It is guarded by mu.
	sources map[int][]uint64

	restores restoreTable // snapshot restores in progress
}

// add records that an entry of shard was copied from source.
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

// take removes and returns the sources recorded for shard.
func (u *untrackedSources) take(shard int) []uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	sources := u.sources[shard]
	delete(u.sources, shard)
	return sources
}

// coverUntracked makes a shard's version vector account for entries that were
// copied from a source whose vector has not been merged. If there is such a
// source and it is not in transfers, coverUntracked takes a new sequence number
// for the shard.
//
// When a shard becomes synced, transfers lists the completed transfers. Before a
// peer copies the shard from this node, the method is called with nil.
func (s *Shards) coverUntracked(shard int, transfers []*shardTransfer) {
	for _, source := range s.untracked.take(shard) {
		if !slices.ContainsFunc(transfers, func(t *shardTransfer) bool { return t.source == source }) {
			s.store.Vectors.NextSeq(shard)
			return
		}
	}
}
