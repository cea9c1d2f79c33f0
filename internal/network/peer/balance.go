package peer

import (
	"math/rand/v2"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	// crossZonePenalty multiplies the cost of members in other zones, so that
	// they are chosen only if the members in this node's zone are that many
	// times slower.
	crossZonePenalty = 4
	// latencyHalfLife is the age at which a latency measurement has half its
	// weight. Measurements decay because a slow member that has received no
	// recent requests may have recovered.
	latencyHalfLife = time.Second
	// switchCostRatio is the threshold for Pick to prefer its second random
	// candidate: that candidate must cost less than this fraction of the first.
	// Smaller differences are noise, and acting on them would send all requests
	// to the same member.
	switchCostRatio = 0.95
	// busyCalls is the number of in-flight requests that doubles a member's
	// cost.
	busyCalls = 8
)

// Pick chooses the owner of a shard that a read should try first and returns
// its index in owners. It samples two responsive, connected owners at random
// and picks the one that is expected to respond sooner (Mitzenmacher, "The
// Power of Two Choices in Randomized Load Balancing", 2001). If no remote owner
// is usable, Pick returns 0, the index of the primary.
func (p *Pool) Pick(v *cluster.View, owners []uint16) int {
	var buf [protocol.MaxReplicationFactor]int
	candidates := buf[:0]
	for replica, i := range owners {
		m := v.Current.Member(int(i))
		if m.Incarnation == p.Incarnation {
			continue
		}
		r := p.Find(m.Incarnation)
		if r == nil {
			if known, ok := v.Find(m.Incarnation); ok {
				r, _ = p.get(known.Incarnation, known.Addr)
			}
		}
		if r.is(responsive) && r.Calls.connectAsync() {
			candidates = append(candidates, replica)
		}
	}
	switch len(candidates) {
	case 0:
		return 0
	case 1:
		return candidates[0]
	}
	i := rand.IntN(len(candidates))
	j := rand.IntN(len(candidates) - 1)
	if j >= i {
		j++
	}
	a := candidates[i]
	b := candidates[j]
	if p.cost(v, owners[b]) < p.cost(v, owners[a])*switchCostRatio {
		return b
	}
	return a
}

// cost estimates how long a member would take to serve another request. The
// estimate combines the member's measured latency, this node's in-flight
// requests to it, its self-reported load and its zone.
func (p *Pool) cost(v *cluster.View, member uint16) float64 {
	m := v.Current.Member(int(member))
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0
	}
	latency := float64(r.stats.latency.Load())
	if conn := r.Calls.Live.Load(); conn != nil {
		latency /= 1 + float64(conn.SinceLastRead())/float64(latencyHalfLife)
	}
	cost := latency * (1 + float64(r.limiter.inFlight()+r.stats.load.Load())/busyCalls)
	if m.Zone != p.Zone {
		cost *= crossZonePenalty
	}
	return cost
}
