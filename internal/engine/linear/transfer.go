package linear

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// Shards are transferred in small, staggered batches. Transferring them all at
// once would saturate the CPUs of both members and delay reads.
const (
	maxConcurrentTransfers = 16                   // maximum number of transfer requests in flight
	shardsPerTransfer      = 64                   // maximum number of shards in one request
	transferStagger        = 5 * time.Millisecond // delay between the starts of two batches
)

// unavailableRetryInterval is how often a transfer is retried when every member
// that may have the shard is unresponsive.
const unavailableRetryInterval = 2 * time.Second

// runTransfers syncs this member's unsynced shards whenever it is signaled,
// until ctx is done.
func (l *Caches) runTransfers(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-l.syncNeeded:
		case <-ctx.Done():
			return
		}
		for ctx.Err() == nil {
			syncing, unavailable := l.syncAll(ctx)
			if syncing+unavailable == 0 {
				break
			}
			backoff := 4 * minBackoff
			if syncing == 0 {
				backoff = unavailableRetryInterval
			}
			task.SleepOr(ctx, task.Jitter(backoff), l.Group.Changed())
		}
	}
}

// syncAll tries to transfer every unsynced shard. It returns the number of
// shards that should be retried soon, and the number that are unavailable
// because their possible sources are unresponsive.
func (l *Caches) syncAll(ctx context.Context) (syncing, unavailable int) {
	p := l.applied.Load()
	switch {
	case l.placement.Load() == nil:
		return 0, 0
	case p != l.placement.Load():
		// The latest placement has not been applied to all shards yet.
		return 1, 0
	}
	// Remember which members did not respond. Waiting for them again for every
	// other shard would take seconds.
	unresponsive := make(map[uint64]bool)
	for rest := l.unsyncedShards(p); len(rest) > 0 && ctx.Err() == nil && l.placement.Load() == p; {
		rest = l.syncRound(ctx, p, rest, unresponsive)
	}
	if l.placement.Load() != p {
		return 1, 0
	}
	syncing, unavailable = len(l.unsyncedShards(p)), l.UnavailableShards()
	if syncing -= unavailable; syncing > 0 {
		return syncing, unavailable
	}
	changed := l.SyncAttempted() != p.epochNumber()
	l.attempted.Store(p)
	if unavailable == 0 {
		changed = changed || l.Synced() != p.epochNumber()
		l.synced.Store(p)
	}
	if changed {
		// Report the sync progress to the leader and wake the callers of
		// AwaitReady.
		l.Group.NotifyChanged()
	}
	return 0, unavailable
}

// A shardTransfer tracks the search for a source of one unsynced shard.
type shardTransfer struct {
	protocol.ShardRequest
	// sources lists the members that may have the shard and have not been tried
	// yet, most likely first.
	sources []ring.Member

	// lost is true as long as no member tried so far has the shard or can
	// obtain it.
	lost bool
	// retryable is true if a member of the current epoch may provide the shard
	// on a later attempt.
	retryable bool
	// unavailable is true if an unresponsive former member may have the shard.
	unavailable bool
	// unresponsive holds the names of the former members that did not respond.
	unresponsive []string

	// orphan is the member with the most recent copy of the shard among the members
	// tried so far, and orphanedAt is the epoch in which that member lost the shard.
	// orphanedAt is 0 if no member has a copy.
	orphan     ring.Member
	orphanedAt uint64
	// fragments lists the members tried so far that have a fragment of the shard.
	fragments []fragmentHolder
	// evicted is true if a member tried so far has evicted entries of the shard.
	evicted bool
}

// unsyncedShards returns a transfer for each shard that this member stores but
// has not synced. Shards for which this member is the primary come first,
// because writes to them are blocked until they are synced.
func (l *Caches) unsyncedShards(p *placement) (missing []*shardTransfer) {
	for shardID := range l.shards {
		sh := &l.shards[shardID]
		sh.mu.RLock()
		if sh.since != 0 && !sh.synced {
			missing = append(missing, &shardTransfer{
				ShardRequest: protocol.ShardRequest{Shard: shardID, Since: sh.since},
				lost:         true,
				orphan:       l.Self(),
				orphanedAt:   sh.orphanedAt,
				fragments:    []fragmentHolder{{l.Self(), sh.fragmentEpoch()}},
				evicted:      sh.incomplete,
			})
		}
		sh.mu.RUnlock()
	}
	for _, s := range missing {
		for _, e := range slices.Backward(p.epochs) {
			s.lost = s.lost && (e.Closed || e.Number == p.epochNumber())
			s.addSources(l.Incarnation, e.view.WriteReplicas(s.Shard)...)
		}
		for _, m := range p.current().Members {
			s.addSources(l.Incarnation, m.Member)
		}
		s.addSources(l.Incarnation, p.Former...)
	}
	// Rank shards by this member's replica index. For a pending owner the index
	// is -1, which sorts last when converted to uint.
	rank := func(s *shardTransfer) uint { return uint(p.current().view.ReplicaIndex(l.Incarnation, s.Shard)) }
	slices.SortStableFunc(missing, func(a, b *shardTransfer) int { return cmp.Compare(rank(a), rank(b)) })
	return missing
}

func (s *shardTransfer) addSources(self uint64, members ...ring.Member) {
	for _, m := range members {
		if m.Incarnation != self && !ring.Contains(s.sources, m.Incarnation) {
			s.sources = append(s.sources, m)
		}
	}
}

// syncRound requests each shard from its next candidate source. It returns the
// transfers that did not complete. Transfers that have run out of sources are
// passed to handleNoSource instead.
func (l *Caches) syncRound(
	ctx context.Context, p *placement, transfers []*shardTransfer, unresponsive map[uint64]bool,
) (rest []*shardTransfer) {
	batches := cluster.Batches[ring.Member, *shardTransfer]{MaxItems: shardsPerTransfer}
	lost := 0
	for _, s := range transfers {
		if len(s.sources) == 0 && !l.useOrphan(ctx, p, s) {
			lost += l.handleNoSource(p, s)
		}
		if len(s.sources) == 0 {
			continue
		}
		batches.Add(s.sources[0], s, 0)
		s.sources = s.sources[1:]
	}
	if lost > 0 {
		l.lostShards.Add(int64(lost))
		l.Error("linearizable shards restarted empty because all members that had them are gone", "shards", lost)
	}
	errs := make([]error, len(batches.All))
	// shards whose request failed, per batch
	unanswered := make([][]*shardTransfer, len(batches.All))
	// shards that the source did not provide, per batch
	notFound := make([][]*shardTransfer, len(batches.All))
	sem := make(chan struct{}, maxConcurrentTransfers)
	var wg sync.WaitGroup
	for i, g := range batches.All {
		if unresponsive[g.To.Incarnation] || l.isGone(p, g.To) {
			errs[i], unanswered[i] = errUnresponsive, g.Items
			continue
		}
		if i > 0 && l.placement.Load() == p {
			task.Sleep(ctx, transferStagger)
		}
		sem <- struct{}{}
		wg.Go(func() {
			defer func() { <-sem }()
			notFound[i], unanswered[i], errs[i] = l.pullShards(ctx, p, g.Items, g.To)
		})
	}
	wg.Wait()
	for i, g := range batches.All {
		isMember := p.current().Find(g.To.Incarnation) != nil
		if errs[i] != nil && !isMember {
			unresponsive[g.To.Incarnation] = true
		}
		l.Group.ObserveError(g.To, errs[i])
		dead := l.isGone(p, g.To)
		for _, s := range unanswered[i] {
			switch {
			case isMember:
				s.lost, s.retryable = false, true
			case !dead:
				s.lost, s.unavailable = false, true
				s.unresponsive = append(s.unresponsive, g.To.String())
			}
		}
		for _, s := range slices.Concat(notFound[i], unanswered[i]) {
			// Restart from the beginning, since a shard must come entirely from
			// one source.
			s.After = protocol.CacheKey{}
			rest = append(rest, s)
		}
	}
	return rest
}

// handleNoSource handles a shard that no member could provide. It returns 1 if the
// shard's data is lost, and 0 otherwise.
//
// If every member that could have the shard's latest state is dead, and no primary
// of an earlier epoch can still write to it, the shard's data is lost. The member
// that has stored the shard the longest then declares its copy synced, and the
// other owners copy the shard from that member.
//
// An unresponsive member may still be alive and have the data. In that case the
// shard is marked unavailable until the member returns or expires.
func (l *Caches) handleNoSource(p *placement, s *shardTransfer) (lost int) {
	if s.lost && l.markSynced(p, s.Shard) {
		return 1
	}
	sh := &l.shards[s.Shard]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	syncing := sh.epoch == p.epochNumber() && sh.since != 0 && !sh.synced
	sh.unavailable = syncing && s.unavailable && !s.retryable
	sh.unresponsive = s.unresponsive
	return 0
}

// isGone reports whether m is dead or the group has given up on it.
func (l *Caches) isGone(p *placement, m ring.Member) bool {
	return p.HasGivenUp(m.Incarnation) || l.Group.IsDead(m.Incarnation)
}

var errUnresponsive = errors.New("peercache: member skipped because it is dead or an earlier request to it failed")

// pullShards transfers shards from one member, page by page. It returns the
// shards that the member did not provide. If a call fails, it also returns the
// shards that were still outstanding, along with the error.
func (l *Caches) pullShards(
	ctx context.Context, p *placement, transfers []*shardTransfer, from ring.Member,
) (notFound, unanswered []*shardTransfer, err error) {
	for len(transfers) > 0 && ctx.Err() == nil && l.placement.Load() == p {
		q := protocol.LinearSync{Generation: p.Generation, Epoch: p.epochNumber()}
		for _, s := range transfers {
			q.Shards = append(q.Shards, s.ShardRequest)
		}
		reply, err := l.call(ctx, from, protocol.OpLinearSync, q.Append(nil))
		if err != nil {
			return notFound, transfers, err
		}
		pages, err := protocol.ReadShardPages(reply.Body, len(transfers))
		if err != nil {
			for _, s := range transfers {
				s.lost = false
			}
			break
		}
		for i := range pages {
			page, s := &pages[i], transfers[0]
			usable := page.Complete && page.Epoch == p.epochNumber()
			if usable {
				l.applyPage(p, &l.shards[s.Shard], page)
			}
			if usable && page.More {
				if next := page.Entries[len(page.Entries)-1].CacheKey; compareNames(next, s.After) > 0 {
					s.After = next
					break // the next reply continues this shard
				}
				// The cursor did not advance, so the transfer would never finish.
				usable = false
			}
			switch {
			case usable && l.markSynced(p, s.Shard):
			case page.Complete || page.Epoch != p.epochNumber():
				s.lost, s.retryable = false, true
				notFound = append(notFound, s)
			default:
				// The source cannot provide the shard. If it is syncing too, the
				// member that has stored the shard the longest decides whether
				// the shard is lost.
				storedLonger := s.Since < page.Since ||
					s.Since == page.Since && l.Incarnation < from.Incarnation
				s.lost = s.lost && (page.Since == 0 || storedLonger)
				if page.OrphanedAt > s.orphanedAt {
					s.orphan, s.orphanedAt = from, page.OrphanedAt
				}
				if s.evicted = s.evicted || page.Evicted; page.FragmentEpoch != 0 {
					s.fragments = append(s.fragments, fragmentHolder{from, page.FragmentEpoch})
				}
				notFound = append(notFound, s)
			}
			transfers = transfers[1:]
		}
	}
	return append(notFound, transfers...), nil, nil
}

// applyPage stores the entries of a transferred page, except where a newer
// entry has arrived in the meantime. A page is valid only in the epoch in which
// it was sent, which prevents this race:
//
//  1. This member requests a shard.
//  2. In later epochs it loses the shard and then regains it, empty.
//  3. The response arrives. Its entries may have been deleted since, and no
//     member has their tombstones anymore.
func (l *Caches) applyPage(p *placement, sh *shard, page *protocol.ShardPage) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.since != 0 && sh.epochIn(p.Generation) == page.Epoch {
		l.storePage(sh, page)
	}
}

// storePage is like applyPage, but does not check the epoch. sh.mu must be held.
func (l *Caches) storePage(sh *shard, page *protocol.ShardPage) {
	now := l.Clock.Elapsed()
	sh.incomplete = sh.incomplete || page.Evicted
	for _, cache := range page.UsedCaches {
		l.Usage(cache).inUse.Store(true)
	}
	for _, sent := range page.Entries {
		e := fromWire(sent, now)
		e.Value = slices.Clone(e.Value)
		l.put(sh, e)
	}
	sh.applyHistory(page, now)
}

// markSynced marks a shard as synced and returns true, unless the shard has
// moved to a different epoch than p or is no longer stored here.
func (l *Caches) markSynced(p *placement, shardID int) bool {
	sh := &l.shards[shardID]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.since == 0 || sh.epochIn(p.Generation) != p.epochNumber() {
		return false
	}
	sh.synced, sh.unavailable = true, false
	return true
}
