package peer

import (
	"math/rand/v2"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	// zoneBias is how much costlier than another member one in another zone
	// seems: only when those in this node's zone are so much slower is it asked.
	crossZonePenalty = 4
	// oldLatency is when a measured latency counts half: a member that has not been asked for long
	// may have become faster.
	latencyHalfLife = time.Second
	// clearlyLess is what part of another's cost one may have to be taken instead:
	// what differs by less is noise, and would turn all requests to one side.
	switchCostRatio = 0.95
	// busyCalls is how many requests under way make a member twice as costly.
	busyCalls = 8
)

// Pick returns which of a shard's owners, by place, is asked first for what it
// holds: of two at random the one that is likely to answer sooner (Mitzenmacher,
// "The Power of Two Choices in Randomized Load Balancing", 2001). 0 is the
// primary.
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
		if r != nil && !r.Health.Unresponsive.Load() && !r.IsStalled() && r.Calls.connectAsync() {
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
	a, b := candidates[i], candidates[j]
	if p.cost(v, owners[b]) < p.cost(v, owners[a])*switchCostRatio {
		return b
	}
	return a
}

// cost estimates how long a member takes for one more request: by how long one
// takes, how many it has been sent and not answered, and how many it said it is
// working on.
func (p *Pool) cost(v *cluster.View, member uint16) float64 {
	m := v.Current.Member(int(member))
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0
	}
	latency := float64(r.Health.latency.Load())
	if conn := r.Calls.Live.Load(); conn != nil {
		latency /= 1 + float64(conn.SinceLastRead())/float64(latencyHalfLife)
	}
	cost := latency * (1 + float64(r.Limiter.InFlight()+r.Health.load.Load())/busyCalls)
	if m.Zone != p.Zone {
		cost *= crossZonePenalty
	}
	return cost
}
