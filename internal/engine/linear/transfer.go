package linear

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

// Shards are asked for in small groups that begin one after the other. All at once they keep the processors of both
// members busy, and reads wait.
const (
	maxConcurrentTransfers = 16                   // requests
	shardsPerTransfer      = 64                   // in one of them
	transferStagger        = 5 * time.Millisecond // between the beginnings of two groups
)

// awayTime is how soon members are asked again for what they have and others lack, when they did not answer.
const unavailableRetryInterval = 2 * time.Second

// runFiller gets what this member lacks of the shards that it holds.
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
			waitBackoff(ctx, l.Group.Changed(), backoff)
		}
	}
}

// fillAll gets what is missing, and returns how many shards still are: those that others have, and those that are away.
func (l *Caches) syncAll(ctx context.Context) (syncing, unavailable int) {
	p := l.applied.Load()
	switch {
	case l.placement.Load() == nil:
		return 0, 0
	case p != l.placement.Load(): // what this member holds by that is not known yet
		return 1, 0
	}
	unresponsive := make(map[uint64]bool) // members that did not answer: to wait for them again for other shards takes seconds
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
		l.dead.Clear() // a person's word does not hold for the next outage
	}
	if changed {
		l.Group.NotifyChanged() // others wait for it
	}
	return 0, unavailable
}

// A lack is a shard that this member holds and lacks something of.
type shardTransfer struct {
	protocol.ShardRequest
	sources []ring.Member // members that may have it and are still to be asked, the likeliest first

	lost         bool     // no member that was asked has it, nor will have it
	retryable    bool     // a member of the present epoch may give it, asked again
	unavailable  bool     // else one may have it that does not answer
	unresponsive []string // these are
}

// missing lists the shards that this member holds by a plan and lacks something of. Those of which it is the primary
// come first: their writes wait.
func (l *Caches) unsyncedShards(p *placement) (missing []*shardTransfer) {
	for shardID := range l.shards {
		sh := &l.shards[shardID]
		sh.mu.RLock()
		if sh.since != 0 && !sh.synced {
			missing = append(missing, &shardTransfer{ShardRequest: protocol.ShardRequest{Shard: shardID, Since: sh.since}, lost: true})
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
	}
	rank := func(s *shardTransfer) uint { return uint(p.current().view.ReplicaIndex(l.Incarnation, s.Shard)) } // -1, no owner yet, is last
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

// fillSome asks one member for each of some shards, and returns those that are still lacking and of which somebody is
// left to be asked.
func (l *Caches) syncRound(ctx context.Context, p *placement, transfers []*shardTransfer, unresponsive map[uint64]bool) (rest []*shardTransfer) {
	batches := cluster.Batches[ring.Member, *shardTransfer]{MaxItems: shardsPerTransfer}
	for _, s := range transfers {
		if len(s.sources) == 0 {
			l.handleNoSource(p, s)
			continue
		}
		batches.Add(s.sources[0], s, 0)
		s.sources = s.sources[1:]
	}
	errs := make([]error, len(batches.All))
	unanswered := make([][]*shardTransfer, len(batches.All)) // for which a member did not answer
	notFound := make([][]*shardTransfer, len(batches.All))   // which it does not have
	sem := make(chan struct{}, maxConcurrentTransfers)
	var wg sync.WaitGroup
	for i, g := range batches.All {
		if unresponsive[g.To.Incarnation] {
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
		dead := errs[i] != nil && !isMember && l.isDead(p, g.To.Incarnation, errs[i])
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
			s.After = protocol.CacheKey{} // another member gives all of it, or nothing
			rest = append(rest, s)
		}
	}
	return rest
}

// giveUpShard is called when no member has a shard. When all that could have it are dead, and none can have written to it by
// an epoch before, it is gone: the member that holds it for longest begins anew, and the others get what that has. Those
// that do not answer may live, and come again with what they have: until then the shard is away.
func (l *Caches) handleNoSource(p *placement, s *shardTransfer) {
	if _, declared := l.dead.Load(uint64(0)); !declared && p.Truncated && s.lost {
		s.lost, s.unavailable = false, true
	}
	if s.lost && l.markSynced(p, s.Shard) {
		l.lostShards.Add(1)
	}
	sh := &l.shards[s.Shard]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.unavailable, sh.unresponsive = s.unavailable && !s.retryable && sh.epoch == p.epochNumber() && sh.since != 0 && !sh.synced, s.unresponsive
}

var errUnresponsive = errors.New("peercache: it did not answer a moment ago")

// isDead reports whether a member that is none of the group any more, and was asked in vain, is dead: nobody is at its
// address, or another process is, be it this one, or a person says so.
func (l *Caches) isDead(p *placement, id uint64, err error) bool {
	var refusal *mux.HandshakeError
	if errors.Is(err, syscall.ECONNREFUSED) || errors.As(err, &refusal) && (refusal.Code == mux.RefusedIncarnation || refusal.Code == mux.RefusedSelf) {
		l.dead.Store(id, true)
	}
	_, declared := l.dead.Load(id)
	return declared || p.isDead(id)
}

// GiveUp takes for dead who is not seen any more, since a person says so, and returns how many shards were away.
func (l *Caches) DeclareUnreachableDead() int {
	p := l.placement.Load()
	if p == nil {
		return 0
	}
	l.dead.Store(uint64(0), true) // also those of which this member does not know
	for _, e := range p.epochs {
		for _, m := range e.Members {
			if _, seen := l.View.Load().Find(m.Incarnation); !seen {
				l.dead.Store(m.Incarnation, true)
			}
		}
	}
	select {
	case l.syncNeeded <- struct{}{}:
	default:
	}
	return l.UnavailableShards()
}

// copyFrom gets all that a member has of some shards. It returns those that the member does not have, and with an error
// those for which it did not answer.
func (l *Caches) pullShards(ctx context.Context, p *placement, transfers []*shardTransfer, from ring.Member) (notFound, unanswered []*shardTransfer, err error) {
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
					break // the shard goes on in the next reply
				}
				usable = false // it would for ever
			}
			switch {
			case usable && l.markSynced(p, s.Shard):
			case page.Complete || page.Epoch != p.epochNumber():
				s.lost, s.retryable = false, true
				notFound = append(notFound, s)
			default: // if it lacks something itself, since an epoch it does not
				s.lost = s.lost && (page.Since == 0 || s.Since < page.Since || s.Since == page.Since && l.Incarnation < from.Incarnation)
				notFound = append(notFound, s)
			}
			transfers = transfers[1:]
		}
	}
	return append(notFound, transfers...), nil, nil
}

// take puts in what another member has, unless something later came meanwhile. A page counts in its epoch alone.
//
//  1. This member asks for a shard. 2. By the next epochs it does not hold that, and then does again: it has nothing
//     of it. 3. The answer comes. What is on it may have been deleted since, and no member remembers that.
func (l *Caches) applyPage(p *placement, sh *shard, page *protocol.ShardPage) {
	now := l.Clock.Elapsed()
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.since == 0 || sh.epochIn(p.Generation) != page.Epoch {
		return
	}
	sh.incomplete = sh.incomplete || page.Evicted
	for _, cache := range page.UsedCaches {
		l.Usage(cache).inUse.Store(true)
	}
	for _, sent := range page.Entries {
		e := fromWire(sent, now)
		e.Value = slices.Clone(e.Value)
		l.put(sh, e)
	}
	for _, t := range page.OpRecords {
		sh.recordOp(t.OpID, opRecord{v: t.Version, committed: t.Committed, at: now})
	}
}

// isFilled notes that this member has all of a shard, if it goes by the same epoch still.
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
