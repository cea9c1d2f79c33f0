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

// ErrNoGroup is returned by Reset if this node has not joined or discovered a
// group.
var ErrNoGroup = errors.New("peercache: no consensus group: " +
	"no linearizable cache exists, or the members have not discovered each other yet")

var errHasQuorum = errors.New("peercache: reset not needed: a majority of the voters is reachable")

// Reset re-creates a group that has lost its quorum, using the members in this
// node's view. By calling it, the operator asserts that all other members are
// dead. Reset fails if the group still has a quorum.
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
	task.Sleep(ctx, LeaseExpiry) // wait for all existing leases to expire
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
		case g.generation != before && g.generation != 0:
			// The group was reset concurrently, or this member has joined
			// another group.
			err = nil
			return
		case g.latest == nil || g.NodeMeta == nil:
			return
		}
		next := resetGeneration(before)
		if next == 0 {
			err = errors.New("peercache: consensus group has been reset too many times; restart its members")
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
		// Always keep the oldest epoch, since its members may have the only
		// copy of a shard.
		epochs := slices.Concat(last.Epochs[:1], last.Epochs[max(1, len(last.Epochs)-protocol.MaxEpochs/2):])
		for i := range epochs {
			epochs[i].Closed = true
		}
		g.clearState()
		g.generation = next
		g.startLog(&protocol.Group{
			Generation:       next,
			Serial:           1,
			FirstLeasedEpoch: max(last.FirstLeasedEpoch, 1),
			Epochs:           append(epochs, current),
		})
		err = nil
	})
	g.Renew()
	return err
}

// fetchLatest fetches the latest committed group state from all members in the
// view. It reports whether any of them has a lease in the given generation. A
// reset that started from an outdated state would discard the writes made in
// later epochs.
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
