package peer

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// Every request and reply carries a reading of the sender's hybrid logical clock.
// See "The logical clock" in docs/design/versions.md.

// ObserveReading advances this node's clock to the reading in a request or a
// progress reply from the node with the given incarnation.
func (p *Pool) ObserveReading(from, reading uint64) {
	if p.HLC.ObserveReading(reading) {
		return
	}
	if r := p.Find(from); r != nil {
		p.recordReading(r, reading)
		p.ReconcileClocks()
	}
}

// observeClock is like ObserveReading, for a reading in a reply from r.
func (p *Pool) observeClock(r *Peer, reading uint64) {
	p.recordReading(r, reading)
	if !p.HLC.ObserveReading(reading) {
		p.ReconcileClocks()
	}
}

// recordReading records a reading that has just arrived from r, for estimateClock.
func (p *Pool) recordReading(r *Peer, reading uint64) {
	if reading != 0 {
		r.clockLead.Store(int64(reading>>version.CounterBits) - p.Clock.Elapsed().Milliseconds())
	}
}

// estimateClock returns a lower bound on m's current hybrid logical clock,
// extrapolated from its last reading. known is false if there is none.
func (p *Pool) estimateClock(m ring.Member) (reading uint64, known bool) {
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0, false
	}
	lead := r.clockLead.Load()
	return uint64(max(lead+p.Clock.Elapsed().Milliseconds(), 0)) << version.CounterBits, lead != 0
}

// ReconcileClocks is called when a peer's logical clock is far from this node's clock,
// and before a new member becomes active. It follows the members that are ahead, or
// rewinds this node's clock if all other members are behind. The readings of clients and
// new members are ignored.
func (p *Pool) ReconcileClocks() {
	now := p.HLC.Reading()
	if now == 0 {
		return
	}
	v := p.View.Load()
	joined := slices.DeleteFunc(slices.Clone(v.Members), func(m protocol.NodeMeta) bool { return m.IsNew() })
	others := len(joined)
	witnesses := 1 // how many members must agree to overrule this node
	tolerance := version.MaxFollow
	if self, ok := v.Find(p.Incarnation); ok && !self.IsNew() { // This node may have issued versions.
		others--
		witnesses = 2
		tolerance = version.MaxAhead
	}
	median := version.After(0, time.Duration(p.Clock.Now().UnixNano())-p.Skew.Offset())
	var ahead, behind []uint64
	for i, m := range joined {
		switch reading, known := p.estimateClock(m.Member); {
		case !known:
		case reading > version.After(now, version.MaxFollow):
			ahead = append(ahead, reading)
			// The oldest member may have the versions of members that have left. A member
			// at the median of the current members has no reason to rewind.
			if i == 0 || reading <= version.After(median, version.MaxFollow) {
				witnesses = 1
			}
		case now > version.After(reading, tolerance):
			behind = append(behind, reading)
		}
	}
	switch {
	case len(ahead) > 0 && len(ahead) >= min(witnesses, others):
		p.HLC.Follow(slices.Min(ahead))
	case len(behind) == others && others >= witnesses && joined[0].Incarnation != p.Incarnation:
		p.HLC.Rewind(slices.Max(behind), tolerance)
	}
}

// DeadlineOn returns a deadline that is d from now, expressed as a reading of
// m's hybrid logical clock. It uses this node's clock instead if m's clock is
// unknown. It also does so if m's clock is ahead by more than the maximum clock
// offset, because a write cannot be applied safely between such nodes.
func (p *Pool) DeadlineOn(m ring.Member, d time.Duration) uint64 {
	if reading, known := p.estimateClock(m); known && p.HLC.Accepts(reading) {
		return version.After(reading, d)
	}
	return version.After(p.HLC.Read(), d)
}
