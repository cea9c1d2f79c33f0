package linear

import (
	"context"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// When members keep missing their leases, a shard can pass through owners that never
// finish copying it. A member that loses a shard therefore keeps its entries until the
// new owners are synced:
//
//   - A synced member keeps an orphan, which has every write before that epoch.
//   - An unsynced member keeps a fragment, which has the writes that it acknowledged.
//
// Only a synced primary accepts writes. A write that the newest orphan lacks must thus
// come from a primary whose data is gone. If another write replica of that epoch has
// survived, the write is in its fragment, and the shard can be put together again.

// A fragmentHolder is a member that has a fragment of a shard.
type fragmentHolder struct {
	ring.Member
	epoch uint64 // epoch of the newest entry
}

// releaseShard records that this member no longer stores the shard as of the given
// epoch, and keeps the entries as an orphan or a fragment. sh.mu must be held.
func (l *Caches) releaseShard(sh *shard, epoch uint64) {
	if sh.synced {
		l.discardCopies(sh, epoch)
		sh.orphaned, sh.orphanedAt = sh.entries, epoch
	} else if len(sh.entries) > 0 {
		for n, earlier := range sh.fragment {
			if e := sh.entries[n]; e == nil {
				sh.entries[n] = earlier
				delete(sh.fragment, n)
			} else if e.Stamp.Compare(earlier.Stamp) < 0 {
				sh.entries[n], sh.fragment[n] = earlier, e
			}
		}
		l.releaseUsage(sh.fragment)
		sh.fragment, sh.fragmentAt = sh.entries, epoch
	}
	sh.entries, sh.since, sh.synced = nil, 0, false
}

// discardCopies discards the orphan and the fragment if this member released them in
// the given epoch or earlier. sh.mu must be held.
func (l *Caches) discardCopies(sh *shard, upTo uint64) {
	if sh.orphanedAt <= upTo {
		l.releaseUsage(sh.orphaned)
		sh.orphaned, sh.orphanedAt = nil, 0
	}
	if sh.fragmentAt <= upTo {
		l.releaseUsage(sh.fragment)
		sh.fragment, sh.fragmentAt = nil, 0
	}
}

// fragmentEpoch returns the epoch of the newest entry in the fragment, or 0. sh.mu must
// be held.
func (sh *shard) fragmentEpoch() (newest uint64) {
	for _, e := range sh.fragment {
		newest = max(newest, e.Stamp.Epoch)
	}
	return newest
}

// useOrphan handles a shard of which no member has a current copy, and reports whether
// the shard can be restored. If so, it stores the fragments. It then either syncs the
// shard from this member's own orphan, or makes the orphan's holder the next source.
func (l *Caches) useOrphan(ctx context.Context, p *placement, s *shardTransfer) bool {
	if !s.lost || s.orphanedAt == 0 || l.mayHaveLostWrites(p, s) {
		return false
	}
	// The shard is not lost, even if the transfer fails.
	s.lost, s.retryable = false, true
	// Store all fragments or none, because a value in one may be deleted in another.
	pages, ok := l.fetchFragments(ctx, p, s)
	sh := &l.shards[s.Shard]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if !ok || sh.since == 0 || sh.epochIn(p.Generation) != p.epochNumber() {
		return true
	}
	if watermark := (protocol.LinearVersion{Epoch: sh.since}); s.evicted && watermark.Compare(sh.evictedWatermark) > 0 {
		// A fragment may lack the latest value of any evictable key.
		sh.incomplete, sh.evictedWatermark = true, watermark
	}
	for i := range pages {
		l.storePage(sh, &pages[i])
	}
	if s.orphan.Incarnation != l.Incarnation {
		s.Since, s.sources = s.orphanedAt, []ring.Member{s.orphan}
		return true
	}
	for _, e := range sh.orphaned {
		l.put(sh, fromWire(e.toWire(e.storedAt), e.storedAt))
	}
	sh.synced, sh.unavailable = true, false
	return true
}

// mayHaveLostWrites reports whether all write replicas of an epoch after the newest
// orphan may have lost their data.
func (l *Caches) mayHaveLostWrites(p *placement, s *shardTransfer) bool {
	hasData := func(m ring.Member, epoch uint64) bool {
		return epoch >= p.ExpiryOf(m.Incarnation).Epoch && !l.Group.IsDead(m.Incarnation)
	}
	// The epochs of former members are unknown, but had at least two members each.
	gone := slices.DeleteFunc(slices.Clone(p.Former), func(m ring.Member) bool { return hasData(m, s.orphanedAt) })
	if len(gone) > 1 || len(gone) == 1 && len(p.epochs[0].view.Owners(s.Shard)) < 2 {
		return true
	}
	return slices.ContainsFunc(p.epochs, func(e epoch) bool {
		_, hasPrimary := e.primary(s.Shard)
		return hasPrimary && e.Number >= s.orphanedAt &&
			!slices.ContainsFunc(e.view.WriteReplicas(s.Shard),
				func(m ring.Member) bool { return hasData(m, e.Number) })
	})
}

// fetchFragments returns the entries of all fragments that are newer than the orphan.
// It returns false if a request fails or the epoch ends.
func (l *Caches) fetchFragments(
	ctx context.Context, p *placement, s *shardTransfer,
) (pages []protocol.ShardPage, ok bool) {
	for _, holder := range s.fragments {
		q := protocol.ShardRequest{Shard: s.Shard, Since: s.orphanedAt, Fragment: true}
		for more := holder.epoch >= s.orphanedAt; more; {
			page, err := l.fetchPage(ctx, p, holder.Member, q)
			if err != nil || page.Epoch != p.epochNumber() {
				return nil, false
			}
			if pages, more = append(pages, page), page.More; more {
				next := page.Entries[len(page.Entries)-1].CacheKey
				if compareNames(next, q.After) <= 0 {
					return nil, false
				}
				q.After = next
			}
		}
	}
	return pages, true
}

// fetchPage requests one page from a member, which may be this member.
func (l *Caches) fetchPage(
	ctx context.Context, p *placement, from ring.Member, shard protocol.ShardRequest,
) (protocol.ShardPage, error) {
	q := protocol.LinearSync{Generation: p.Generation, Epoch: p.epochNumber(), Shards: []protocol.ShardRequest{shard}}
	if from.Incarnation == l.Incarnation {
		return l.serveTransfer(ctx, &q)[0], nil
	}
	reply, err := l.call(ctx, from, protocol.OpLinearSync, q.Append(nil))
	if err != nil {
		return protocol.ShardPage{}, err
	}
	pages, err := protocol.ReadShardPages(reply.Body, 1)
	if err != nil {
		return protocol.ShardPage{}, err
	}
	return pages[0], nil
}
