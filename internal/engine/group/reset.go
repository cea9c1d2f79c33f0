package group

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// ErrNone says that there is no group.
var ErrNoGroup = errors.New("peercache: this node knows of no group: there is no linearizable cache, or its members have yet to find each other")

var errHasQuorum = errors.New("peercache: the group has a majority, and nothing is to be reset")

// Reset founds the group anew from the members that this one sees, since a person says that those that it
// does not see are dead.
func (g *Group) Reset(ctx context.Context) error {
	g.mu.Lock()
	leased, before := g.HasLease(), g.generation
	g.mu.Unlock()
	switch {
	case before == 0:
		return ErrNoGroup
	case leased:
		return errHasQuorum
	}
	task.Sleep(ctx, LeaseExpiry) // by then no member has a lease of before
	if ctx.Err() != nil {
		return protocol.Errorf("reset: %w", ctx.Err())
	}
	hasQuorum := g.fetchLatest(ctx, before)
	err := ErrNoGroup
	g.withLock(func() {
		switch {
		case hasQuorum || g.HasLease():
			err = errHasQuorum
			return
		case g.generation != before && g.generation != 0: // another person was faster, or this member has found others that go on
			err = nil
			return
		case g.latest == nil || g.NodeMeta == nil:
			return
		}
		next := resetGeneration(before)
		if next == 0 {
			err = errors.New("peercache: the group was reset too often: restart its members")
			return
		}
		last := g.latest
		view := g.View.Load()
		current := protocol.Epoch{Number: resetEpoch(last.Current().Number, next)}
		for _, m := range last.Current().Members {
			if _, visible := view.Find(m.Incarnation); visible && m.State != ring.Leaving {
				current.Members = append(current.Members, m)
			}
		}
		// Members of the first epoch may have what all others lack.
		epochs := slices.Concat(last.Epochs[:1], last.Epochs[max(1, len(last.Epochs)-protocol.MaxEpochs/2):])
		for i := range epochs {
			epochs[i].Closed = true
		}
		g.clearState()
		g.generation = next
		g.startLog(&protocol.Group{Generation: next, Serial: 1, FirstLeasedEpoch: max(last.FirstLeasedEpoch, 1), Epochs: append(epochs, current)})
		err = nil
	})
	g.Renew()
	return err
}

// learn asks the members that this one sees for the latest that the group has agreed on: what they have written by
// an epoch that this member does not know would be void. It reports whether one of them has a lease in a generation.
func (g *Group) fetchLatest(ctx context.Context, generation uint64) bool {
	var hasQuorum atomic.Bool
	q := g.newRenewal()
	q.Member = nil
	var wg sync.WaitGroup
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation {
			continue
		}
		wg.Go(func() {
			sentAt := g.Clock.Elapsed()
			if a, err := g.sendRenewal(ctx, m.Member, q); err == nil {
				g.handleLease(&a, m.Incarnation, sentAt)
				if a.HasLease && a.Generation == generation {
					hasQuorum.Store(true)
				}
			}
		})
	}
	wg.Wait()
	return hasQuorum.Load()
}
