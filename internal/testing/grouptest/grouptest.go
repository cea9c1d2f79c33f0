// Package grouptest has members of a group for tests. Each has a clock and links of its own; heartbeats and
// connections are no part of it.
package grouptest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
)

// A World is some members, and the links between them. It is made in a testing/synctest bubble.
type Cluster struct {
	T                 *testing.T
	OnCreate          func(*Member)        // called with each member before it runs, if it is not nil
	Delay             func() time.Duration // of each request and of each answer; nil: a millisecond for a request
	ReplicationFactor int                  // of each key; 0: 2
	Members           []*Member            // changed by Start alone, with mu held

	mu  sync.Mutex
	cut map[[2]uint64]bool // guarded by mu; by sender and receiver
}

// A Member is one process.
type Member struct {
	*local.Member
	Group     *group.Group
	Zone      string
	ClockRate float64 // how fast its clock runs; 0: as fast as others

	// What stands for the rest of the node. Nil: nothing does.
	OnAdopt func(*protocol.Group)
	Synced  func() uint64
	Serve   func(ctx context.Context, req mux.Request) mux.Reply

	LostGenerations []uint64 // generations of groups

	latest            *protocol.Group
	replicationFactor int
	dead              bool          // guarded by World.mu
	paused            chan struct{} // guarded by World.mu; closed when the process goes on; nil: it runs
}

// A clock is a member's.
type clock struct{ rate float64 }

var origin = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC) // when a bubble begins

func (c clock) Now() time.Time               { return time.Now() }
func (c clock) Running(context.Context) bool { return true }
func (c clock) Elapsed() time.Duration       { return time.Duration(float64(time.Since(origin)) * c.rate) }

// New returns a world with so many members, which see each other.
func New(t *testing.T, members int) *Cluster {
	w := &Cluster{T: t, cut: make(map[[2]uint64]bool)}
	for range members {
		w.Start(&Member{})
	}
	return w
}

// Start starts a member.
func (w *Cluster) Start(m *Member) *Member {
	time.Sleep(10 * time.Millisecond) // incarnations follow each other
	if m.ClockRate == 0 {
		m.ClockRate = 1
	}
	number := len(w.Members)
	m.replicationFactor = cmp.Or(w.ReplicationFactor, 2)
	m.Member = local.New(local.Options{
		Name: fmt.Sprint("m", number), Zone: m.Zone, Addr: fmt.Sprintf("10.0.0.%d:1", number+1), Weight: 1,
		Interval: 100 * time.Millisecond, Timeout: 2 * time.Second, Clock: clock{m.ClockRate},
	})
	m.State.Store(uint32(ring.Active))
	m.Group = group.New(m.Member, group.Config{
		Algorithm: consensus.New(consensus.Options{}), SettleTime: 2 * time.Second, CheckAddr: func(string) error { return nil },
		NodeMeta: func() *protocol.NodeMeta { a := m.nodeMeta(); return &a },
		Call: func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error) {
			ctx, cancel := context.WithTimeout(ctx, 250*time.Millisecond)
			defer cancel()
			return w.Call(ctx, m, to, req)
		},
		OnAdopt: func(g *protocol.Group) {
			m.latest = g
			if m.OnAdopt != nil {
				m.OnAdopt(g)
			}
		},
		Synced: func() uint64 {
			if m.Synced != nil {
				return m.Synced()
			}
			return m.latest.Current().Number
		},
		OnLost: func(generation uint64) { m.LostGenerations = append(m.LostGenerations, generation) },
	})
	if w.OnCreate != nil {
		w.OnCreate(m)
	}
	w.mu.Lock()
	w.Members = append(w.Members, m)
	w.mu.Unlock()
	w.UpdateViews()
	m.Go(m.Group.Run)
	w.T.Cleanup(func() { m.Tasks.Close(); m.Tasks.Wait() })
	return m
}

func (m *Member) nodeMeta() protocol.NodeMeta {
	return protocol.NodeMeta{Member: m.Self(), ReplicationFactor: m.replicationFactor, Algorithm: ring.Algorithm}
}

// See has all members that live see each other.
func (w *Cluster) UpdateViews() { w.SetViews(func(*Member, *Member) bool { return true }) }

// SeeOnly says which members see which.
func (w *Cluster) SetViews(sees func(a, b *Member) bool) {
	for _, a := range w.Members {
		var seen []protocol.NodeMeta
		for _, b := range w.Members {
			if !b.dead && (a == b || sees(a, b)) {
				seen = append(seen, b.nodeMeta())
			}
		}
		a.View.Swap(cluster.Next(seen, a.View.Load(), time.Now(), time.Second))
		a.View.Notify()
	}
}

var errRefused = fmt.Errorf("dial: %w", syscall.ECONNREFUSED)

// Call brings a request from one member to another, and the answer back.
func (w *Cluster) Call(ctx context.Context, from *Member, to ring.Member, req mux.Request) (reply mux.Reply, err error) {
	w.sleepLatency(time.Millisecond) // what was sent arrives whether or not its sender still waits
	w.mu.Lock()
	m := w.Members[slices.IndexFunc(w.Members, func(m *Member) bool { return m.Incarnation == to.Incarnation })]
	forwardOK, returnOK := !w.cut[[2]uint64{from.Incarnation, to.Incarnation}], !w.cut[[2]uint64{to.Incarnation, from.Incarnation}]
	dead, paused := m.dead, m.paused
	w.mu.Unlock()
	if dead {
		return reply, errRefused
	}
	replies := make(chan mux.Reply, 1)
	if forwardOK && !m.Go(func(ctx context.Context) { // also when the asker has gone
		if paused != nil {
			select {
			case <-paused:
			case <-ctx.Done():
				return
			}
		}
		var resp mux.Reply
		switch req.Op {
		case protocol.OpLease, protocol.OpRaft, protocol.OpEpoch:
			resp = m.Group.Serve(ctx, req)
		default:
			resp = m.Serve(ctx, req)
		}
		w.sleepLatency(0)
		replies <- resp
	}) {
		return reply, errRefused
	}
	delivered := replies
	if !returnOK {
		delivered = nil
	}
	select {
	case reply = <-delivered:
		return reply, nil
	case <-ctx.Done():
		return mux.Reply{}, ctx.Err()
	}
}

// travel waits for as long as something is on its way.
func (w *Cluster) sleepLatency(latency time.Duration) {
	if w.Delay != nil {
		latency = w.Delay()
	}
	time.Sleep(latency)
}

// Kill ends a member at once. The others see it until See.
func (w *Cluster) Kill(m *Member) {
	w.mu.Lock()
	m.dead = true
	w.mu.Unlock()
	m.Tasks.Cancel()
}

// Living lists the members that were not killed.
func (w *Cluster) Alive() []*Member {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(w.Members), func(m *Member) bool { return m.dead })
}

// Split cuts all links between the members of two sides, which do not see each other then.
func (w *Cluster) Partition(side func(*Member) bool) {
	w.CutLinks(func(a, b *Member) bool { return side(a) != side(b) })
	w.SetViews(func(a, b *Member) bool { return side(a) == side(b) })
}

// CutLinks cuts links in one direction, and mends all others.
func (w *Cluster) CutLinks(cut func(from, to *Member) bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.cut)
	for _, a := range w.Members {
		for _, b := range w.Members {
			if a != b && cut(a, b) {
				w.cut[[2]uint64{a.Incarnation, b.Incarnation}] = true
			}
		}
	}
}

// IsWhole reports whether all links are.
func (w *Cluster) FullyConnected() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.cut) == 0
}

// Heal mends all links, and all members see each other.
func (w *Cluster) Heal() {
	w.CutLinks(func(*Member, *Member) bool { return false })
	w.UpdateViews()
}

// Await waits until something holds, and returns how long that took.
func (w *Cluster) Await(timeout time.Duration, msg string, cond func() bool) time.Duration {
	start := time.Now()
	for !cond() {
		require.Less(w.T, time.Since(start), timeout, msg)
		time.Sleep(5 * time.Millisecond)
		w.Check()
	}
	return time.Since(start)
}

// Leased returns a function that reports whether members have leases.
func HaveLeases(members ...*Member) func() bool {
	return func() bool {
		return !slices.ContainsFunc(members, func(m *Member) bool { return !m.Group.HasLease() })
	}
}

// Check looks at the one thing that matters: no member with a lease goes by an epoch that is closed.
func (w *Cluster) Check() {
	synctest.Wait() // else a member adopts an epoch between the two looks
	latest := make(map[uint64]*protocol.Group)
	for _, m := range w.Members {
		if g := m.Group.Committed(); g != nil && (latest[g.Generation] == nil || g.Serial > latest[g.Generation].Serial) {
			latest[g.Generation] = g
		}
	}
	for _, m := range w.Alive() {
		l := m.Group.Lease()
		if l == nil || !m.Group.HasLease() {
			continue
		}
		number, epochs := l.Group.Current().Number, latest[l.Group.Generation].Epochs
		i := slices.IndexFunc(epochs, func(e protocol.Epoch) bool { return e.Number == number })
		require.True(w.T, i >= 0 && !epochs[i].Closed, "%s goes by epoch %d, which is closed", m.Name, number)
	}
}
