package membership

import (
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/lifecycle"
)

// This file drives the state machine of package lifecycle. The member's state is
// local.Member.State, and only changeLocked changes it.
//
// A member gossips a state only after its own view has that state. Its peers assume that a
// member without shards serves none, and stop sending it their writes. Active is the exception,
// because a synced pending owner already serves the peers that take it for an owner.

// A stateDriver serializes the changes of this member's state.
type stateDriver struct {
	mu sync.Mutex
	// cancel stops the wait for the end of the current state. It may be nil.
	cancel context.CancelFunc
	// gossiped is the last state that the peers may learn of. It is never Gone.
	gossiped lifecycle.Atomic
}

// handle applies an event to this member's state.
func (ms *Membership) handle(e lifecycle.Event) {
	ms.driver.mu.Lock()
	defer ms.driver.mu.Unlock()
	ms.changeLocked(e)
}

// changeLocked applies an event, and publishes the new state in the background.
func (ms *Membership) changeLocked(e lifecycle.Event) {
	d := &ms.driver
	next := ms.local.State.Load().After(e)
	if next == ms.local.State.Load() {
		return
	}
	if d.cancel != nil {
		d.cancel()
	}
	ctx, cancel := context.WithCancel(ms.local.Ctx)
	d.cancel = cancel
	ms.local.State.Store(next)
	switch next {
	case lifecycle.Joining: // The gossiped fields are the same as for Starting.
		ms.node.Wake()
	case lifecycle.Active:
		d.gossiped.Store(next)
		ms.local.Go(func(context.Context) {
			ms.Reannounce()
			ms.local.View.Notify() // AwaitReady depends on the state even if the view is unchanged.
		})
	default:
		ms.local.Go(func(context.Context) { ms.runState(ctx, next) })
	}
}

// runState publishes a state, waits for its transfers, and then goes on to the next state. ctx
// ends when the state changes.
func (ms *Membership) runState(ctx context.Context, state lifecycle.State) {
	ms.publishState()
	end, hasEnded := ms.awaitEnd(ctx, state)
	ms.driver.mu.Lock()
	defer ms.driver.mu.Unlock()
	if hasEnded && ctx.Err() == nil {
		ms.changeLocked(end)
	}
}

// publishState waits until this member's view has its current state, and then gossips that
// state.
func (ms *Membership) publishState() {
	state := ms.local.State.Load()
	ms.node.Refresh(ms.local.Ctx)
	ms.driver.mu.Lock()
	isCurrent := state == ms.local.State.Load() && state != lifecycle.Gone && ms.local.Ctx.Err() == nil
	if isCurrent {
		ms.driver.gossiped.Store(state)
	}
	ms.driver.mu.Unlock()
	if isCurrent {
		ms.Reannounce()
	}
}

// awaitEnd waits for the transfers of a state, and returns the event that ends the state. It
// returns false for a state that does not end by itself.
func (ms *Membership) awaitEnd(ctx context.Context, state lifecycle.State) (_ lifecycle.Event, ok bool) {
	switch state {
	case lifecycle.HandingOff:
		err := ms.shards.Handoff(ctx)
		if err == nil {
			return lifecycle.HandedOff, true
		}
		if ctx.Err() == nil {
			ms.local.Warn("handoff of overloaded node failed", "err", err)
		}
		return lifecycle.Recalled, true
	case lifecycle.Returning, lifecycle.Abandoning:
		ms.awaitTransfers(ctx)
		return lifecycle.Synced, true
	default:
		return 0, false
	}
}

// BeginLeave announces that this member is leaving, and returns when its view shows that.
func (ms *Membership) BeginLeave() {
	ms.handle(lifecycle.Shutdown)
	ms.publishState()
}

// EndLeave records that this member has handed off its shards, and returns when the member has
// removed itself from its view. It has no effect if there are no other members.
func (ms *Membership) EndLeave() {
	if len(ms.peers.Members()) > 0 {
		ms.handle(lifecycle.HandedOff)
		ms.node.Refresh(ms.local.Ctx)
	}
}

// hasLeft reports whether this member has removed itself from its view, or is about to.
func (ms *Membership) hasLeft() bool { return ms.local.State.Load() == lifecycle.Gone }

// IsAnnounced reports whether this node has joined the gossip, and takes the member list
// from there.
func (ms *Membership) IsAnnounced() bool {
	return ms.local.State.Load() != lifecycle.Starting && ms.gossip.Load() != nil
}

// describe returns this member's metadata in the given state.
func (ms *Membership) describe(state lifecycle.State) protocol.NodeMeta {
	meta := *ms.node.NodeMeta()
	state.Describe(&meta)
	return meta
}

// gossipMeta returns the metadata to publish.
func (ms *Membership) gossipMeta() []byte {
	meta := ms.describe(ms.driver.gossiped.Load())
	if load := ms.load.Load(); load != nil {
		meta.Load = *load
	}
	return meta.Encode()
}

// activateIfNoOwner ends the return of this member if the shards would otherwise have no
// owner. members is the list for the next view.
func (ms *Membership) activateIfNoOwner(members []protocol.NodeMeta) {
	isOwner := func(m protocol.NodeMeta) bool { return m.State != ring.Joining && !m.IsExcluded() }
	ms.driver.mu.Lock()
	defer ms.driver.mu.Unlock()
	if ms.local.State.Load() == lifecycle.Returning && !slices.ContainsFunc(members, isOwner) {
		ms.changeLocked(lifecycle.Synced)
	}
}
