// Package shard decides for each shard whether this node may serve what it holds of it, and which
// members it has yet to hear before that.
//
// There is one rule. A node may serve a shard when it has heard every member that may hold
// something of it: it has compared the shard with that member since either of them last came back,
// and has copied what it lacked. What a member is itself waiting for counts as not heard yet, so
// the rule closes over the members that others name.
//
// While a node holds a shard, all that is acknowledged comes to it. So a node that had heard all has
// to hear only the members that come back later. One that comes to hold a shard has to hear those
// that hold it, and those that did a moment ago.
//
// The package knows no clock, no network and no goroutine. One goroutine at a time tells a [Machine]
// what happened, and does what [Machine.Missing] says.
package shard

import (
	"maps"
	"slices"
	"sync/atomic"
)

// A Member is one process and its term: how often it came back after a pause, from 1. What is known of a
// member counts for one term.
type Member struct {
	ID   uint64
	Rejoins uint64
	New  bool // it is joining, and brings nothing with it
}

// A View is the cluster as this node sees it at one moment. It does not change.
type View interface {
	// Members lists those that live, this node among them.
	Members() []Member
	// Holds reports whether writes of a shard go to a member: it is an owner, or is to be one.
	Holds(id uint64, shard int) bool
	// AppendHolders appends to a list the members that hold a shard, and those that did by the views of a
	// moment ago, by which others may still go.
	AppendHolders(list []uint64, shard int) []uint64
	// Lasted reports whether the view before this one was there for so long that all have seen it.
	PreviousConverged() bool
}

// A Phase says what may be done with what this node holds of a shard.
type Phase uint32

const (
	NotHeld Phase = iota // nothing: this node does not hold the shard
	Synced                // it may be served
	Syncing               // the members that Missing lists are asked for a key first
)

// A Round is the time in which answers about a shard count. Another one begins when this node comes
// back, is called dead or comes to hold the shard, and when a member that it had yet to hear is gone.
type Round int

// An Answer says that this node has all that another member had of a shard: the two have compared
// it, or this node has copied it.
type Response struct {
	Shard int
	From  Member   // as this node saw it when it asked
	Round Round    // Machine.Round at that time
	Pending []uint64 // the members that it has yet to hear itself, if it holds the shard
}

// A Machine has the state of all shards of one node. Its methods are not safe for concurrent use,
// but for Phase.
type Machine struct {
	self   uint64
	phases []atomic.Uint32
	shards []state
	view   View
	serial int               // of view, from 1
	alive map[uint64]member // those of view
	ids    []uint64          // theirs
	lastRejoin   int               // the last view in which one came
	converged int               // the last view that all others have seen, too
	syncing int               // shards

	missing, sources, holders []uint64 // used again and again

	// Filled is called when this node has heard all that it has to of a shard, before the shard may be
	// served.
	OnSynced func(shard int)
}

// member is what the machine knows of another member.
type member struct {
	rejoins uint64
	rejoinedAt int // the view in which it came back, or came with another side of a split; else 0
}

// state is that of one shard.
type state struct {
	held  bool
	transfer bool // it is behind for another reason than a write that it missed
	round Round
	responses []lastResponse // in this round

	// The members to hear are those that came after the view since; all others if any is set, since this
	// node came back; and if all is set, since this node came to hold the shard or was called dead, the holders,
	// those in may, and the members for which they wait.
	since    int
	afterPause, fullSync bool
	candidates      []uint64
}

// heard is the last answer of a member.
type lastResponse struct {
	from  Member
	ahead bool
	pending []uint64
}

// New returns the machine of a member that has just started.
func New(self uint64, shards int) *Machine {
	return &Machine{self: self, shards: make([]state, shards), phases: make([]atomic.Uint32, shards), OnSynced: func(int) {}}
}

// Phase returns what may be done with a shard. It is safe for concurrent use, and takes no lock.
func (m *Machine) Phase(shard int) Phase { return Phase(m.phases[shard].Load()) }

// Round returns the present one of a shard.
func (m *Machine) Round(shard int) Round { return m.shards[shard].round }

// Fills reports whether a shard is behind, and not only for a write that this node missed.
func (m *Machine) NeedsTransfer(shard int) bool { return m.shards[shard].transfer }

// WasAway reports whether this node has come back, and has not heard all of a shard since.
func (m *Machine) SyncingAfterPause(shard int) bool { return m.shards[shard].afterPause }

// Behind returns how many shards are.
func (m *Machine) SyncingCount() int { return m.syncing }

// Follow takes a new view. It is called before other members can learn that this node sees it.
func (m *Machine) ApplyView(v View) {
	before, now := m.alive, make(map[uint64]member)
	members := v.Members()
	// What a node learns first, it learns from one side of a split. Later, one that is seen for the
	// first time and is no new member is of another side, and so are those that come with it.
	healed := m.view != nil && slices.ContainsFunc(members, func(o Member) bool { return before[o.ID].rejoins == 0 && !o.New })
	changed := false
	for _, o := range members {
		known := before[o.ID]
		if known.rejoins != o.Rejoins {
			if known.rejoins > 0 || healed {
				known.rejoinedAt, m.lastRejoin, changed = m.serial+1, m.serial+1, true
			}
			known.rejoins = o.Rejoins
		}
		now[o.ID] = known
	}
	gone := func(id uint64) bool { return now[id].rejoins == 0 }
	for id := range before {
		changed = changed || gone(id)
	}
	for i := range m.shards {
		s := &m.shards[i]
		held := v.Holds(m.self, i)
		switch {
		case held != s.held:
			// 1. This node has heard all. 2. It holds the shard no more, and writes go past
			// it. 3. It holds the shard again: all have to be heard anew.
			s.held = held
			if s.reset(); held && m.view != nil {
				s.candidates = m.view.AppendHolders(nil, i)
			}
		case m.Phase(i) == Syncing && slices.ContainsFunc(m.pendingSources(s), gone):
			// 1. This node hears a second member. 2. That one hears a third, and has what it had.
			// 3. The third dies before this node has heard it.
			s.reset()
		case changed:
			s.responses = slices.DeleteFunc(s.responses, func(h lastResponse) bool { return now[h.from.ID].rejoins != h.from.Rejoins })
		}
	}
	if v.PreviousConverged() {
		m.converged = m.serial
	}
	m.view, m.serial, m.alive, m.ids = v, m.serial+1, now, slices.Sorted(maps.Keys(now))
	for i := range m.shards {
		if s := &m.shards[i]; changed || s.fullSync || m.Phase(i) == Syncing {
			m.addHolders(i)
			m.updatePhase(i)
			s.transfer = m.Phase(i) == Syncing && (s.transfer || s.fullSync || m.lastRejoin > s.since)
		}
	}
}

// CameBack notes that this process did not run for a while. It is called before the next request is
// answered.
func (m *Machine) Resumed() {
	for i := range m.shards {
		s := &m.shards[i]
		s.reset()
		s.afterPause = true
		m.addHolders(i)
		m.updatePhase(i)
		s.transfer = m.Phase(i) == Syncing
	}
}

// CalledDead notes that another member has taken this node for dead. Writes may have gone past it though its own view
// did not change, so it hears the other holders again. Their answers count once they send it the writes again.
func (m *Machine) DeclaredDead() {
	for i := range m.shards {
		if s := &m.shards[i]; s.held {
			s.responses = slices.DeleteFunc(s.responses, func(h lastResponse) bool { return !h.ahead })
			s.fullSync = true
			s.round++
			m.addHolders(i)
			m.updatePhase(i)
			s.transfer = m.Phase(i) == Syncing
		}
	}
}

// Told takes an answer of a member that has seen this node come back, and sends it the writes of the
// shard. One of another round changes nothing.
func (m *Machine) HandleResponse(a Response) {
	s := &m.shards[a.Shard]
	if !s.held || a.Round != s.round || m.alive[a.From.ID].rejoins != a.From.Rejoins {
		return
	}
	s.responses = slices.DeleteFunc(s.responses, func(h lastResponse) bool { return h.from.ID == a.From.ID })
	s.responses = append(s.responses, lastResponse{from: a.From, pending: m.appendPeers(nil, a.Pending...)})
	m.updatePhase(a.Shard)
}

// Ahead notes that another member says that it has something of a shard that this node lacks. While the
// shard is filled that is no news.
func (m *Machine) PeerAhead(shard int, from Member) {
	s := &m.shards[shard]
	if !s.held || s.transfer || m.alive[from.ID].rejoins != from.Rejoins {
		return
	}
	if h := s.find(from.ID); h != nil {
		h.ahead = true
	} else {
		s.responses = append(s.responses, lastResponse{from: from, ahead: true})
	}
	m.updatePhase(shard)
}

// addHolders adds those that hold a shard by the present view to the members that may have something of it.
func (m *Machine) addHolders(shard int) {
	if s := &m.shards[shard]; s.held && s.fullSync {
		m.holders = m.view.AppendHolders(m.holders[:0], shard)
		s.candidates = m.appendPeers(s.candidates, m.holders...)
	}
}

// Missing lists the members that this node has yet to hear before it may serve a shard.
func (m *Machine) PendingSources(shard int) []uint64 { return slices.Clone(m.pendingSources(&m.shards[shard])) }

// lacks is Missing until it is called again.
func (m *Machine) pendingSources(s *state) []uint64 {
	missing, sources := m.missing[:0], m.appendCandidates(m.sources[:0], s)
	for i := 0; i < len(sources); i++ {
		h := s.find(sources[i])
		if h == nil || h.ahead {
			missing = append(missing, sources[i])
		}
		if h != nil && s.fullSync { // else this node has what these had
			sources = m.appendPeers(sources, h.pending...)
		}
	}
	m.missing, m.sources = missing, sources
	return missing
}

// mayHold appends the members that may hold something of a shard that this node lacks, as far as it
// knows by itself.
func (m *Machine) appendCandidates(list []uint64, s *state) []uint64 {
	if !s.held {
		return list
	}
	if s.fullSync {
		list = m.appendPeers(list, s.candidates...)
	}
	for _, h := range s.responses {
		if h.ahead {
			list = m.appendPeers(list, h.from.ID)
		}
	}
	if s.afterPause || m.lastRejoin > s.since {
		for _, id := range m.ids {
			if s.afterPause || m.alive[id].rejoinedAt > s.since {
				list = m.appendPeers(list, id)
			}
		}
	}
	return list
}

// add adds the living ones of members to a list that has each once. This node is none of them.
func (m *Machine) appendPeers(list []uint64, members ...uint64) []uint64 {
	if list == nil {
		list = make([]uint64, 0, len(members))
	}
	for _, id := range members {
		if _, alive := m.alive[id]; alive && id != m.self && !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return list
}

// forget makes all answers void, also those that are on their way.
func (s *state) reset() {
	s.responses, s.candidates, s.fullSync = nil, nil, true
	s.round++
}

func (s *state) find(id uint64) *lastResponse {
	i := slices.IndexFunc(s.responses, func(h lastResponse) bool { return h.from.ID == id })
	if i < 0 {
		return nil
	}
	return &s.responses[i]
}

// judge sets the phase of a shard.
func (m *Machine) updatePhase(shard int) {
	s, phase := &m.shards[shard], Synced
	switch {
	case !s.held:
		// What is still to be heard its holders know, once they have seen all that this node has.
		phase, s.since = NotHeld, m.converged
	case len(m.pendingSources(s)) > 0:
		phase = Syncing
	default:
		if m.Phase(shard) != Synced {
			m.OnSynced(shard)
		}
		s.since = m.serial
	}
	if phase != Syncing {
		s.afterPause, s.fullSync, s.candidates, s.transfer, s.responses = false, false, nil, false, nil
	}
	if phase == Syncing {
		m.syncing++
	}
	if Phase(m.phases[shard].Swap(uint32(phase))) == Syncing {
		m.syncing--
	}
}
