package membership

import (
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A member that has been excluded from the routing tables, because of an overload or clock
// skew, joins again before it owns shards. That prevents this loss:
//
//  1. The member becomes an owner before it has copied a shard, and displaces owner B.
//  2. Owner A crashes.
//  3. B gets the shard back, but drops its copy, which may have missed writes.
//
// See "Returning members" in docs/design/membership.md.

// returnState tracks this member's way back into the routing tables.
type returnState struct {
	mu          sync.Mutex
	wasExcluded bool               // whether the last result of selfMeta was excluded
	cancel      context.CancelFunc // ends the wait for the shards; nil unless the member is returning
}

// selfMeta returns this member's metadata for its own view and for gossip. It starts the
// return when an exclusion has ended, so that neither shows the member as an owner too early.
func (ms *Membership) selfMeta() protocol.NodeMeta {
	r := &ms.returning
	r.mu.Lock()
	defer r.mu.Unlock()
	meta := *ms.node.NodeMeta()
	switch {
	case meta.IsExcluded():
		ms.endReturnLocked()
	case r.wasExcluded:
		ms.startReturnLocked()
	}
	r.wasExcluded = meta.IsExcluded()
	meta.State = ms.local.Self().State
	meta.Returning = r.cancel != nil && meta.State == ring.Joining
	return meta
}

// startReturnLocked makes this member, if it is active, join again.
func (ms *Membership) startReturnLocked() {
	if !ms.local.State.CompareAndSwap(uint32(ring.Active), uint32(ring.Joining)) {
		return
	}
	r := &ms.returning
	ctx, cancel := context.WithCancel(ms.local.Ctx)
	r.cancel = cancel
	ms.local.Go(func(context.Context) {
		ms.node.Refresh(ctx)
		ms.Reannounce()
		ms.awaitTransfers(ctx)
		r.mu.Lock()
		if ctx.Err() == nil { // Otherwise a later return may have started.
			ms.endReturnLocked()
		}
		r.mu.Unlock()
		ms.Reannounce()
	})
}

// endReturnLocked puts this member back in the Active state, if it is returning.
func (ms *Membership) endReturnLocked() {
	if r := &ms.returning; r.cancel != nil {
		ms.local.State.CompareAndSwap(uint32(ring.Joining), uint32(ring.Active))
		r.cancel()
		r.cancel = nil
	}
}

// activateIfNoOwner ends the return of this member if the shards would otherwise have no
// owner. members is the list for the next view, and starts with this member.
func (ms *Membership) activateIfNoOwner(members []protocol.NodeMeta) {
	isOwner := func(m protocol.NodeMeta) bool { return m.State != ring.Joining && !m.IsExcluded() }
	if !members[0].Returning || slices.ContainsFunc(members, isOwner) {
		return
	}
	ms.returning.mu.Lock()
	ms.endReturnLocked()
	ms.returning.mu.Unlock()
	members[0] = ms.selfMeta()
}
