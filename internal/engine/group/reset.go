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
var ErrNone = errors.New("peercache: this node knows of no group: there is no linearizable cache, or its members have yet to find each other")

var errMajority = errors.New("peercache: the group has a majority, and nothing is to be reset")

// Reset founds the group anew from the members that this one sees, since a person says that those that it
// does not see are dead.
func (g *Group) Reset(ctx context.Context) error {
	g.mu.Lock()
	leased, before := g.Leased(), g.generation
	g.mu.Unlock()
	switch {
	case before == 0:
		return ErrNone
	case leased:
		return errMajority
	}
	task.Sleep(ctx, Over) // by then no member has a lease of before
	if ctx.Err() != nil {
		return protocol.Errorf("reset: %w", ctx.Err())
	}
	lives := g.learn(ctx, before)
	err := ErrNone
	g.with(func() {
		switch {
		case lives || g.Leased():
			err = errMajority
			return
		case g.generation != before && g.generation != 0: // another person was faster, or this member has found others that go on
			err = nil
			return
		case g.known == nil || g.Announcement == nil:
			return
		}
		next := resetGeneration(before)
		if next == 0 {
			err = errors.New("peercache: the group was reset too often: restart its members")
			return
		}
		last := g.known
		view := g.View.Load()
		present := protocol.Epoch{Number: resetEpoch(last.Present().Number, next)}
		for _, m := range last.Present().Members {
			if _, there := view.Find(m.Incarnation); there && m.State != ring.Leaving {
				present.Members = append(present.Members, m)
			}
		}
		// Members of the first epoch may have what all others lack.
		epochs := slices.Concat(last.Epochs[:1], last.Epochs[max(1, len(last.Epochs)-protocol.MaxEpochs/2):])
		for i := range epochs {
			epochs[i].Closed = true
		}
		g.drop()
		g.generation = next
		g.begin(&protocol.Group{Generation: next, Serial: 1, Open: max(last.Open, 1), Epochs: append(epochs, present)})
		err = nil
	})
	g.Renew()
	return err
}

// learn asks the members that this one sees for the latest that the group has agreed on: what they have written by
// an epoch that this member does not know would be void. It reports whether one of them has a lease in a generation.
func (g *Group) learn(ctx context.Context, generation uint64) bool {
	var lives atomic.Bool
	q := g.renewal()
	q.Member = nil
	var asking sync.WaitGroup
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation {
			continue
		}
		asking.Go(func() {
			asked := g.Clock.Elapsed()
			if a, err := g.tell(ctx, m.Member, q); err == nil {
				g.heed(&a, m.Incarnation, asked)
				if a.Lives && a.Generation == generation {
					lives.Store(true)
				}
			}
		})
	}
	asking.Wait()
	return lives.Load()
}
