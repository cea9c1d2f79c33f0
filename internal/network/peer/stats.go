package peer

import (
	"time"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// Stats describes the connections to a member. The fields are documented on
// peercache.PeerStats.
type Stats struct {
	Connected         bool
	Via               string
	Err               error
	LastHeard         time.Time
	ClockOffset       time.Duration
	BytesIn           int64
	BytesOut          int64
	DroppedPackets    int64
	Requests          int
	Latency           time.Duration
	HedgeDelay        time.Duration
	Load              int
	Unresponsive      bool
	UnresponsiveCount int64
	Answers           int64
	Failures          int64
	Time              stats.Histogram
}

// Stats returns connection and request statistics for m.
func (p *Pool) Stats(m ring.Member) Stats {
	s := Stats{}
	s.ClockOffset, _ = p.Skew.PeerOffset(m.Incarnation)
	p.mu.Lock()
	r := p.byIncarnation[m.Incarnation]
	p.mu.Unlock()
	if r == nil {
		return s
	}
	for _, c := range r.connectors() {
		conn, err := c.state()
		// Report only the error of the calls connection. The other connections
		// may never be redialed, so their errors can be stale.
		if c == &r.Calls {
			s.Err = err
		}
		if conn != nil {
			s.add(conn)
		}
	}
	conn, _ := r.Calls.state()
	s.Connected = conn != nil
	if via := r.relay.Load(); via != nil {
		s.Via = via.String()
	}
	s.Requests = int(r.limiter.inFlight() + r.limiter.waiters.Load())
	s.Latency = time.Duration(r.stats.latency.Load())
	s.HedgeDelay = r.stats.hedgeDelay()
	s.Load = int(r.stats.load.Load())
	s.Unresponsive = !r.is(responsive)
	s.UnresponsiveCount = r.stats.stalls.Load()
	s.Answers = r.stats.responses.Load()
	s.Failures = r.stats.failures.Load()
	s.Time = stats.Read(&r.stats.times)
	return s
}

func (s *Stats) add(conn *mux.Conn) {
	stats := conn.Stats()
	s.BytesIn += stats.BytesIn
	s.BytesOut += stats.BytesOut
	s.DroppedPackets += stats.PacketsDropped
	if heard := conn.LastRead(); heard.After(s.LastHeard) {
		s.LastHeard = heard
	}
}

// LastHeard returns when data last arrived on each peer's inbound connections,
// by incarnation.
func (in *Inbound) LastHeard() map[uint64]time.Time {
	in.mu.Lock()
	defer in.mu.Unlock()
	last := make(map[uint64]time.Time)
	for c := range in.conns {
		if c.conn == nil {
			continue
		}
		if at := c.conn.LastRead(); at.After(last[c.peer.Incarnation]) {
			last[c.peer.Incarnation] = at
		}
	}
	return last
}
