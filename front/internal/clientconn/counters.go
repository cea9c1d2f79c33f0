package clientconn

import "sync/atomic"

// A Counter identifies one of the statistics reported by the stats and INFO
// commands.
type Counter int

// The counters.
const (
	BytesRead Counter = iota
	BytesWritten
	Gets
	GetHits
	Sets
	Flushes
	Touches
	TouchHits
	Metas
	Deletes
	DeleteHits
	Incrs
	IncrHits
	Decrs
	DecrHits
	CASMisses
	CASHits
	CASMismatches
	TooLarge
	Auths
	AuthErrors
	Requests // number of memcached and Redis requests
	numCounters
)

// Counters holds the statistics of one connection, or the sum over several
// connections.
type Counters [numCounters]atomic.Int64

func (c *Counters) add(o *Counters) {
	for i := range o {
		c[i].Add(o[i].Load())
	}
}

// TotalCounters returns the sum of the counters of all open and closed
// connections. It also returns how many connections are currently open, how
// many have been accepted in total, and how many have been rejected.
func (m *Manager) TotalCounters() (sum *Counters, open int, total, rejected int64) {
	sum = new(Counters)
	m.mu.Lock()
	defer m.mu.Unlock()
	sum.add(&m.closedCounters)
	for c := range m.conns {
		sum.add(&c.Counters)
	}
	return sum, len(m.conns), m.lastID, m.rejected
}
