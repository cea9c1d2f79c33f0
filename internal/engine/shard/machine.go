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
	Term uint64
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
	Lasted() bool
}

// A Phase says what may be done with what this node holds of a shard.
type Phase uint32

const (
	Foreign Phase = iota // nothing: this node does not hold the shard
	Whole                // it may be served
	Behind               // the members that Missing lists are asked for a key first
)

// A Round is the time in which answers about a shard count. Another one begins when this node comes
// back, is called dead or comes to hold the shard, and when a member that it had yet to hear is gone.
type Round int

// An Answer says that this node has all that another member had of a shard: the two have compared
// it, or this node has copied it.
type Answer struct {
	Shard int
	From  Member   // as this node saw it when it asked
	Asked Round    // Machine.Round at that time
	Waits []uint64 // the members that it has yet to hear itself, if it holds the shard
}

// A Machine has the state of all shards of one node. Its methods are not safe for concurrent use,
// but for Phase.
type Machine struct {
	self   uint64
	phases []atomic.Uint32
	shards []state
	view   View
	serial int               // of view, from 1
	living map[uint64]member // those of view
	ids    []uint64          // theirs
	came   int               // the last view in which one came
	agreed int               // the last view that all others have seen, too
	behind int               // shards

	missing, asked, holders []uint64 // used again and again

	// Filled is called when this node has heard all that it has to of a shard, before the shard may be
	// served.
	Filled func(shard int)
}

// member is what the machine knows of another member.
type member struct {
	term uint64
	came int // the view in which it came back, or came with another side of a split; else 0
}

// state is that of one shard.
type state struct {
	held  bool
	fills bool // it is behind for another reason than a write that it missed
	round Round
	heard []heard // in this round

	// The members to hear are those that came after the view since; all others if any is set, since this
	// node came back; and if all is set, since this node came to hold the shard or was called dead, the holders,
	// those in may, and the members for which they wait.
	since    int
	any, all bool
	may      []uint64
}

// heard is the last answer of a member.
type heard struct {
	from  Member
	ahead bool
	waits []uint64
}

// New returns the machine of a member that has just started.
func New(self uint64, shards int) *Machine {
	return &Machine{self: self, shards: make([]state, shards), phases: make([]atomic.Uint32, shards), Filled: func(int) {}}
}

// Phase returns what may be done with a shard. It is safe for concurrent use, and takes no lock.
func (m *Machine) Phase(shard int) Phase { return Phase(m.phases[shard].Load()) }

// Round returns the present one of a shard.
func (m *Machine) Round(shard int) Round { return m.shards[shard].round }

// Fills reports whether a shard is behind, and not only for a write that this node missed.
func (m *Machine) Fills(shard int) bool { return m.shards[shard].fills }

// WasAway reports whether this node has come back, and has not heard all of a shard since.
func (m *Machine) WasAway(shard int) bool { return m.shards[shard].any }

// Behind returns how many shards are.
func (m *Machine) Behind() int { return m.behind }

// Follow takes a new view. It is called before other members can learn that this node sees it.
func (m *Machine) Follow(v View) {
	before, now := m.living, make(map[uint64]member)
	members := v.Members()
	// What a node learns first, it learns from one side of a split. Later, one that is seen for the
	// first time and is no new member is of another side, and so are those that come with it.
	met := m.view != nil && slices.ContainsFunc(members, func(o Member) bool { return before[o.ID].term == 0 && !o.New })
	changed := false
	for _, o := range members {
		is := before[o.ID]
		if is.term != o.Term {
			if is.term > 0 || met {
				is.came, m.came, changed = m.serial+1, m.serial+1, true
			}
			is.term = o.Term
		}
		now[o.ID] = is
	}
	gone := func(id uint64) bool { return now[id].term == 0 }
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
			if s.forget(); held && m.view != nil {
				s.may = m.view.AppendHolders(nil, i)
			}
		case m.Phase(i) == Behind && slices.ContainsFunc(m.lacks(s), gone):
			// 1. This node hears a second member. 2. That one hears a third, and has what it had.
			// 3. The third dies before this node has heard it.
			s.forget()
		case changed:
			s.heard = slices.DeleteFunc(s.heard, func(h heard) bool { return now[h.from.ID].term != h.from.Term })
		}
	}
	if v.Lasted() {
		m.agreed = m.serial
	}
	m.view, m.serial, m.living, m.ids = v, m.serial+1, now, slices.Sorted(maps.Keys(now))
	for i := range m.shards {
		if s := &m.shards[i]; changed || s.all || m.Phase(i) == Behind {
			m.addHolders(i)
			m.judge(i)
			s.fills = m.Phase(i) == Behind && (s.fills || s.all || m.came > s.since)
		}
	}
}

// CameBack notes that this process did not run for a while. It is called before the next request is
// answered.
func (m *Machine) CameBack() {
	for i := range m.shards {
		s := &m.shards[i]
		s.forget()
		s.any = true
		m.addHolders(i)
		m.judge(i)
		s.fills = m.Phase(i) == Behind
	}
}

// CalledDead notes that another member has taken this node for dead. Writes may have gone past it though its own view
// did not change, so it hears the other holders again. Their answers count once they send it the writes again.
func (m *Machine) CalledDead() {
	for i := range m.shards {
		if s := &m.shards[i]; s.held {
			s.heard = slices.DeleteFunc(s.heard, func(h heard) bool { return !h.ahead })
			s.all = true
			s.round++
			m.addHolders(i)
			m.judge(i)
			s.fills = m.Phase(i) == Behind
		}
	}
}

// Told takes an answer of a member that has seen this node come back, and sends it the writes of the
// shard. One of another round changes nothing.
func (m *Machine) Told(a Answer) {
	s := &m.shards[a.Shard]
	if !s.held || a.Asked != s.round || m.living[a.From.ID].term != a.From.Term {
		return
	}
	s.heard = slices.DeleteFunc(s.heard, func(h heard) bool { return h.from.ID == a.From.ID })
	s.heard = append(s.heard, heard{from: a.From, waits: m.add(nil, a.Waits...)})
	m.judge(a.Shard)
}

// Ahead notes that another member says that it has something of a shard that this node lacks. While the
// shard is filled that is no news.
func (m *Machine) Ahead(shard int, from Member) {
	s := &m.shards[shard]
	if !s.held || s.fills || m.living[from.ID].term != from.Term {
		return
	}
	if h := s.find(from.ID); h != nil {
		h.ahead = true
	} else {
		s.heard = append(s.heard, heard{from: from, ahead: true})
	}
	m.judge(shard)
}

// addHolders adds those that hold a shard by the present view to the members that may have something of it.
func (m *Machine) addHolders(shard int) {
	if s := &m.shards[shard]; s.held && s.all {
		m.holders = m.view.AppendHolders(m.holders[:0], shard)
		s.may = m.add(s.may, m.holders...)
	}
}

// Missing lists the members that this node has yet to hear before it may serve a shard.
func (m *Machine) Missing(shard int) []uint64 { return slices.Clone(m.lacks(&m.shards[shard])) }

// lacks is Missing until it is called again.
func (m *Machine) lacks(s *state) []uint64 {
	missing, asked := m.missing[:0], m.mayHold(m.asked[:0], s)
	for i := 0; i < len(asked); i++ {
		h := s.find(asked[i])
		if h == nil || h.ahead {
			missing = append(missing, asked[i])
		}
		if h != nil && s.all { // else this node has what these had
			asked = m.add(asked, h.waits...)
		}
	}
	m.missing, m.asked = missing, asked
	return missing
}

// mayHold appends the members that may hold something of a shard that this node lacks, as far as it
// knows by itself.
func (m *Machine) mayHold(list []uint64, s *state) []uint64 {
	if !s.held {
		return list
	}
	if s.all {
		list = m.add(list, s.may...)
	}
	for _, h := range s.heard {
		if h.ahead {
			list = m.add(list, h.from.ID)
		}
	}
	if s.any || m.came > s.since {
		for _, id := range m.ids {
			if s.any || m.living[id].came > s.since {
				list = m.add(list, id)
			}
		}
	}
	return list
}

// add adds the living ones of members to a list that has each once. This node is none of them.
func (m *Machine) add(list []uint64, members ...uint64) []uint64 {
	if list == nil {
		list = make([]uint64, 0, len(members))
	}
	for _, id := range members {
		if _, lives := m.living[id]; lives && id != m.self && !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return list
}

// forget makes all answers void, also those that are on their way.
func (s *state) forget() {
	s.heard, s.may, s.all = nil, nil, true
	s.round++
}

func (s *state) find(id uint64) *heard {
	i := slices.IndexFunc(s.heard, func(h heard) bool { return h.from.ID == id })
	if i < 0 {
		return nil
	}
	return &s.heard[i]
}

// judge sets the phase of a shard.
func (m *Machine) judge(shard int) {
	s, phase := &m.shards[shard], Whole
	switch {
	case !s.held:
		// What is still to be heard its holders know, once they have seen all that this node has.
		phase, s.since = Foreign, m.agreed
	case len(m.lacks(s)) > 0:
		phase = Behind
	default:
		if m.Phase(shard) != Whole {
			m.Filled(shard)
		}
		s.since = m.serial
	}
	if phase != Behind {
		s.any, s.all, s.may, s.fills, s.heard = false, false, nil, false, nil
	}
	if phase == Behind {
		m.behind++
	}
	if Phase(m.phases[shard].Swap(uint32(phase))) == Behind {
		m.behind--
	}
}
