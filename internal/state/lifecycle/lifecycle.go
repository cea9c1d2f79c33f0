// Package lifecycle is the state machine of a member's life, from its start to its
// exit. It has no clock and performs no I/O. Package membership feeds it events, and
// publishes each state.
//
// A live member never gains or loses a shard without a transfer. An overloaded member
// hands off its shards like a leaving member, and later joins again like a new member:
//
//	Starting → Joining → Active → HandingOff → Aside → Returning → Active
//	                                  ↓
//	                              Abandoning → Active
//
// Shutdown can arrive in each of these states. It never adds the member to a routing
// table. See "Membership changes" in docs/design/membership.md.
package lifecycle

import (
	"cmp"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A State is the state of a member. The zero value is Starting.
type State uint32

// The states.
const (
	// Starting members have not joined the gossip yet. A client stays in this state
	// until it shuts down.
	Starting State = iota
	// Joining members receive writes and copy their shards, but serve no reads.
	Joining
	// Active members are in both routing tables.
	Active
	// HandingOff members are overloaded, and serve their shards until the other
	// members have copied them.
	HandingOff
	// Abandoning members have given up their handoff. They stay out of the target table
	// until they have synced the shards that they gained during the handoff. Otherwise
	// data could be lost:
	//
	//  1. The member gains a shard, because another member steps aside.
	//  2. It enters the target table again, and displaces the synced pending owner B.
	//  3. The other owner crashes before the member has copied the shard.
	//  4. B gets the shard back, but drops its copy, which may have missed writes.
	Abandoning
	// Aside members have completed their handoff, and are in neither table.
	Aside
	// Returning members copy their shards again before they serve them.
	Returning
	// LeavingWithShards members serve their shards until the other members have
	// copied them.
	LeavingWithShards
	// LeavingOverloaded is like LeavingWithShards, for a member that was HandingOff or
	// Abandoning. Its successors still prefer other sources, and ignore its pauses.
	LeavingOverloaded
	// LeavingWithoutShards members had not finished copying their shards. They are in
	// neither table, but hand over any writes that the owners lack.
	LeavingWithoutShards
	// LeavingAside members have nothing to hand over, and no member waits for them.
	LeavingAside
	// Gone members have removed themselves from their own view.
	Gone

	numStates
)

// An Event may change the state of a member.
type Event uint8

// The events.
const (
	// Announced means that the member has joined the gossip.
	Announced Event = iota
	// Synced means that the member has copied its shards, has no source to copy them from,
	// or has stopped waiting for the transfers.
	Synced
	// Overloaded means that the member should give up its shards.
	Overloaded
	// Recalled means that the member should keep its shards or take them back, because it
	// has recovered, the cluster needs it, or its handoff has failed.
	Recalled
	// HandedOff means that the member no longer waits for the other members to copy its data.
	HandedOff
	// Shutdown means that the application has called Node.Shutdown.
	Shutdown

	numEvents
)

// transitions lists the events that change each state. No event leads back to Starting,
// so a zero element stands for an event that has no effect.
var transitions = [numStates][numEvents]State{
	Starting:             {Announced: Joining, Synced: Active, Shutdown: LeavingWithoutShards},
	Joining:              {Synced: Active, Shutdown: LeavingWithoutShards},
	Active:               {Overloaded: HandingOff, Shutdown: LeavingWithShards},
	HandingOff:           {HandedOff: Aside, Recalled: Abandoning, Shutdown: LeavingOverloaded},
	Abandoning:           {Synced: Active, Overloaded: HandingOff, Shutdown: LeavingOverloaded},
	Aside:                {Recalled: Returning, Shutdown: LeavingAside},
	Returning:            {Synced: Active, Overloaded: Aside, Shutdown: LeavingWithoutShards},
	LeavingWithShards:    {HandedOff: Gone},
	LeavingOverloaded:    {HandedOff: Gone},
	LeavingWithoutShards: {HandedOff: Gone},
	LeavingAside:         {HandedOff: Gone},
}

// After returns the state that follows s after the event e. It returns s if the event
// has no effect.
func (s State) After(e Event) State { return cmp.Or(transitions[s][e], s) }

// Stage returns the coarser state that applications see: joining, active or leaving.
func (s State) Stage() ring.State {
	switch s {
	case Starting, Joining, Returning:
		return ring.Joining
	case Active, HandingOff, Abandoning, Aside:
		return ring.Active
	default:
		return ring.Leaving
	}
}

// Describe sets the fields of meta that tell the other members of the state s.
func (s State) Describe(meta *protocol.NodeMeta) {
	meta.State = s.Stage()
	meta.HandingOff = s == HandingOff || s == Abandoning || s == LeavingOverloaded
	meta.Aside = s == Aside || s == LeavingAside
	meta.Returning = s == Returning
	meta.Unplaced = s == LeavingWithoutShards || s == Gone
}

// An Atomic holds a State. It is safe for concurrent use, and its zero value holds
// Starting.
type Atomic struct{ state atomic.Uint32 }

// Load returns the state.
func (a *Atomic) Load() State { return State(a.state.Load()) }

// Store replaces the state.
func (a *Atomic) Store(s State) { a.state.Store(uint32(s)) }
