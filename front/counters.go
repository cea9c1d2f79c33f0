package front

import "sync/atomic"

// A counter identifies one of the statistics reported by the stats and INFO
// commands.
type counter int

const (
	bytesRead counter = iota
	bytesWritten
	gets
	getHits
	sets
	flushes
	touches
	touchHits
	metas
	deletes
	deleteHits
	incrs
	incrHits
	decrs
	decrHits
	casMisses
	casHits
	casMismatches
	tooLarge
	auths
	authErrors
	requests // number of memcached and Redis requests
	numCounters
)

// counters holds the statistics of one connection, or the sum over several
// connections.
type counters [numCounters]atomic.Int64

func (c *counters) add(o *counters) {
	for i := range o {
		c[i].Add(o[i].Load())
	}
}

// totalCounters returns the sum of the counters of all open and closed
// connections. It also returns how many connections are currently open, how
// many have been accepted in total, and how many have been rejected.
func (s *Server) totalCounters() (sum *counters, open int, total, rejected int64) {
	sum = new(counters)
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	sum.add(&s.state.closedCounters)
	for c := range s.state.conns {
		sum.add(&c.counters)
	}
	return sum, len(s.state.conns), s.state.lastID, s.state.rejected
}
