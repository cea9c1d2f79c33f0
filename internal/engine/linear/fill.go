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
	fillsAtOnce = 16                   // requests
	fillShards  = 64                   // in one of them
	fillGap     = 5 * time.Millisecond // between the beginnings of two groups
)

// awayTime is how soon members are asked again for what they have and others lack, when they did not answer.
const awayTime = 2 * time.Second

// runFiller gets what this member lacks of the shards that it holds.
func (l *Caches) runFiller(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-l.fill:
		case <-ctx.Done():
			return
		}
		for ctx.Err() == nil {
			lacks, away := l.fillAll(ctx)
			if lacks+away == 0 {
				break
			}
			pause := 4 * againTime
			if lacks == 0 {
				pause = awayTime
			}
			wait(ctx, l.Group.Changed(), pause)
		}
	}
}

// fillAll gets what is missing, and returns how many shards still are: those that others have, and those that are away.
func (l *Caches) fillAll(ctx context.Context) (lacks, away int) {
	p := l.followed.Load()
	switch {
	case l.plan.Load() == nil:
		return 0, 0
	case p != l.plan.Load(): // what this member holds by that is not known yet
		return 1, 0
	}
	silent := make(map[uint64]bool) // members that did not answer: to wait for them again for other shards takes seconds
	for rest := l.missing(p); len(rest) > 0 && ctx.Err() == nil && l.plan.Load() == p; {
		rest = l.fillSome(ctx, p, rest, silent)
	}
	if l.plan.Load() != p {
		return 1, 0
	}
	lacks, away = len(l.missing(p)), l.Away()
	if lacks -= away; lacks > 0 {
		return lacks, away
	}
	news := l.Tried() != p.number()
	l.tried.Store(p)
	if away == 0 {
		news = news || l.Filled() != p.number()
		l.filled.Store(p)
		l.dead.Clear() // a person's word does not hold for the next outage
	}
	if news {
		l.Group.News() // others wait for it
	}
	return 0, away
}

// A lack is a shard that this member holds and lacks something of.
type lack struct {
	protocol.WantedShard
	ask []ring.Member // members that may have it and are still to be asked, the likeliest first

	gone    bool     // no member that was asked has it, nor will have it
	soon    bool     // a member of the present epoch may give it, asked again
	away    bool     // else one may have it that does not answer
	unheard []string // these are
}

// missing lists the shards that this member holds by a plan and lacks something of. Those of which it is the primary
// come first: their writes wait.
func (l *Caches) missing(p *plan) (missing []*lack) {
	for number := range l.shards {
		sh := &l.shards[number]
		sh.mu.RLock()
		if sh.since != 0 && !sh.filled {
			missing = append(missing, &lack{WantedShard: protocol.WantedShard{Shard: number, Since: sh.since}, gone: true})
		}
		sh.mu.RUnlock()
	}
	for _, s := range missing {
		for _, e := range slices.Backward(p.epochs) {
			s.gone = s.gone && (e.Closed || e.Number == p.number())
			s.mayHave(l.Incarnation, e.view.Holders(s.Shard)...)
		}
		for _, m := range p.present().Members {
			s.mayHave(l.Incarnation, m.Member)
		}
	}
	rank := func(s *lack) uint { return uint(p.present().view.ReplicaIndex(l.Incarnation, s.Shard)) } // -1, no owner yet, is last
	slices.SortStableFunc(missing, func(a, b *lack) int { return cmp.Compare(rank(a), rank(b)) })
	return missing
}

func (s *lack) mayHave(self uint64, members ...ring.Member) {
	for _, m := range members {
		if m.Incarnation != self && !ring.Contains(s.ask, m.Incarnation) {
			s.ask = append(s.ask, m)
		}
	}
}

// fillSome asks one member for each of some shards, and returns those that are still lacking and of which somebody is
// left to be asked.
func (l *Caches) fillSome(ctx context.Context, p *plan, lacks []*lack, silent map[uint64]bool) (rest []*lack) {
	asked := cluster.Groups[ring.Member, *lack]{MaxItems: fillShards}
	for _, s := range lacks {
		if len(s.ask) == 0 {
			l.giveUpShard(p, s)
			continue
		}
		asked.Add(s.ask[0], s, 0)
		s.ask = s.ask[1:]
	}
	errs := make([]error, len(asked.All))
	unheard := make([][]*lack, len(asked.All)) // for which a member did not answer
	lacking := make([][]*lack, len(asked.All)) // which it does not have
	turns := make(chan struct{}, fillsAtOnce)
	var asking sync.WaitGroup
	for i, g := range asked.All {
		if silent[g.To.Incarnation] {
			errs[i], unheard[i] = errSilent, g.Items
			continue
		}
		if i > 0 && l.plan.Load() == p {
			task.Sleep(ctx, fillGap)
		}
		turns <- struct{}{}
		asking.Go(func() {
			defer func() { <-turns }()
			lacking[i], unheard[i], errs[i] = l.copyFrom(ctx, p, g.Items, g.To)
		})
	}
	asking.Wait()
	for i, g := range asked.All {
		isMember := p.present().Find(g.To.Incarnation) != nil
		if errs[i] != nil && !isMember {
			silent[g.To.Incarnation] = true
		}
		dead := errs[i] != nil && !isMember && l.isDead(p, g.To.Incarnation, errs[i])
		for _, s := range unheard[i] {
			switch {
			case isMember:
				s.gone, s.soon = false, true
			case !dead:
				s.gone, s.away = false, true
				s.unheard = append(s.unheard, g.To.String())
			}
		}
		for _, s := range slices.Concat(lacking[i], unheard[i]) {
			s.After = protocol.Name{} // another member gives all of it, or nothing
			rest = append(rest, s)
		}
	}
	return rest
}

// giveUpShard is called when no member has a shard. When all that could have it are dead, and none can have written to it by
// an epoch before, it is gone: the member that holds it for longest begins anew, and the others get what that has. Those
// that do not answer may live, and come again with what they have: until then the shard is away.
func (l *Caches) giveUpShard(p *plan, s *lack) {
	if _, given := l.dead.Load(uint64(0)); !given && p.Forgot && s.gone {
		s.gone, s.away = false, true
	}
	if s.gone && l.isFilled(p, s.Shard) {
		l.lost.Add(1)
	}
	sh := &l.shards[s.Shard]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.away, sh.silent = s.away && !s.soon && sh.epoch == p.number() && sh.since != 0 && !sh.filled, s.unheard
}

var errSilent = errors.New("peercache: it did not answer a moment ago")

// isDead reports whether a member that is none of the group any more, and was asked in vain, is dead: nobody is at its
// address, or another process is, be it this one, or a person says so.
func (l *Caches) isDead(p *plan, id uint64, err error) bool {
	var refusal *mux.HandshakeError
	if errors.Is(err, syscall.ECONNREFUSED) || errors.As(err, &refusal) && (refusal.Code == mux.RefusedIncarnation || refusal.Code == mux.RefusedSelf) {
		l.dead.Store(id, true)
	}
	_, is := l.dead.Load(id)
	return is || p.isDead(id)
}

// GiveUp takes for dead who is not seen any more, since a person says so, and returns how many shards were away.
func (l *Caches) GiveUp() int {
	p := l.plan.Load()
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
	case l.fill <- struct{}{}:
	default:
	}
	return l.Away()
}

// copyFrom gets all that a member has of some shards. It returns those that the member does not have, and with an error
// those for which it did not answer.
func (l *Caches) copyFrom(ctx context.Context, p *plan, lacks []*lack, from ring.Member) (lacking, unheard []*lack, err error) {
	for len(lacks) > 0 && ctx.Err() == nil && l.plan.Load() == p {
		q := protocol.Want{Generation: p.Generation, Epoch: p.number()}
		for _, s := range lacks {
			q.Shards = append(q.Shards, s.WantedShard)
		}
		reply, err := l.call(ctx, from, protocol.OpWant, q.Append(nil))
		if err != nil {
			return lacking, lacks, err
		}
		pages, err := protocol.ReadShardPages(reply.Body, len(lacks))
		if err != nil {
			for _, s := range lacks {
				s.gone = false
			}
			break
		}
		for i := range pages {
			page, s := &pages[i], lacks[0]
			given := page.Has && page.Epoch == p.number()
			if given {
				l.take(p, &l.shards[s.Shard], page)
			}
			if given && page.More {
				if next := page.Cells[len(page.Cells)-1].Name; compareNames(next, s.After) > 0 {
					s.After = next
					break // the shard goes on in the next reply
				}
				given = false // it would for ever
			}
			switch {
			case given && l.isFilled(p, s.Shard):
			case page.Has || page.Epoch != p.number():
				s.gone, s.soon = false, true
				lacking = append(lacking, s)
			default: // if it lacks something itself, since an epoch it does not
				s.gone = s.gone && (page.Since == 0 || s.Since < page.Since || s.Since == page.Since && l.Incarnation < from.Incarnation)
				lacking = append(lacking, s)
			}
			lacks = lacks[1:]
		}
	}
	return append(lacking, lacks...), nil, nil
}

// take puts in what another member has, unless something later came meanwhile. A page counts in its epoch alone.
//
//  1. This member asks for a shard. 2. By the next epochs it does not hold that, and then does again: it has nothing
//     of it. 3. The answer comes. What is on it may have been deleted since, and no member remembers that.
func (l *Caches) take(p *plan, sh *shard, page *protocol.ShardPage) {
	now := l.Clock.Elapsed()
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.since == 0 || sh.epochIn(p.Generation) != page.Epoch {
		return
	}
	sh.evicts = sh.evicts || page.Evicted
	for _, cache := range page.Used {
		l.Account(cache).used.Store(true)
	}
	for _, sent := range page.Cells {
		c := in(sent, now)
		c.Value = slices.Clone(c.Value)
		l.put(sh, c)
	}
	for _, t := range page.Traces {
		sh.remember(t.Op, trace{v: t.V, done: t.Done, at: now})
	}
}

// isFilled notes that this member has all of a shard, if it goes by the same epoch still.
func (l *Caches) isFilled(p *plan, number int) bool {
	sh := &l.shards[number]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.since == 0 || sh.epochIn(p.Generation) != p.number() {
		return false
	}
	sh.filled, sh.away = true, false
	return true
}
