// Package grouptest simulates the members of a consensus group for the tests of
// package group. Each member has its own clock and network links.
// Failure detection and connections are not simulated: tests set the membership
// views directly.
package grouptest

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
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
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lifecycle"
	"github.com/peercache/peercache/internal/state/local"
)

// A Cluster is a set of simulated members and the links between them. It must
// be created in a testing/synctest bubble.
type Cluster struct {
	T *testing.T
	// OnCreate, if not nil, is called with each new member before it starts
	// running.
	OnCreate func(*Member)
	// Delay returns the latency of each request and each response. If it is
	// nil, requests take a millisecond and responses are instant.
	Delay func() time.Duration
	// Settings configures members that have no Settings of their own. Zero fields
	// mean one member and the default lease.
	Settings group.Settings
	// Members lists all members, including dead ones. Only Start modifies it,
	// with mu held.
	Members []*Member

	mu  sync.Mutex
	cut map[[2]uint64]bool // broken links by sender and receiver; guarded by mu
}

// A Member is one simulated process.
type Member struct {
	*local.Member
	Group     *group.Group
	Zone      string
	ClockRate float64 // relative speed of the member's clock; 0 means 1
	Settings  group.Settings
	// Replaces is the dead member whose address this member takes over, or nil.
	Replaces *Member

	LostGenerations []uint64 // generations whose data the member has served and discarded

	dead bool // guarded by Cluster.mu
}

// A clock is a member's clock, whose elapsed time runs at the given rate.
type clock struct{ rate float64 }

// origin is the initial time in a synctest bubble.
var origin = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

func (c clock) Now() time.Time               { return time.Now() }
func (c clock) Running(context.Context) bool { return true }
func (c clock) Elapsed() time.Duration       { return time.Duration(float64(time.Since(origin)) * c.rate) }

// New returns a fully connected cluster with the given number of members.
func New(t *testing.T, members int) *Cluster {
	w := &Cluster{T: t, cut: make(map[[2]uint64]bool)}
	for range members {
		w.Start(&Member{})
	}
	return w
}

// Start initializes m, adds it to the cluster and to all views, and returns it.
func (w *Cluster) Start(m *Member) *Member {
	// Advance the time, so that each member gets a higher incarnation than the
	// last.
	time.Sleep(10 * time.Millisecond)
	if m.ClockRate == 0 {
		m.ClockRate = 1
	}
	number := len(w.Members)
	m.Settings.MinMembers = cmp.Or(m.Settings.MinMembers, w.Settings.MinMembers, 1)
	m.Settings.Lease = cmp.Or(m.Settings.Lease, w.Settings.Lease, group.DefaultLease)
	addr := fmt.Sprintf("10.0.0.%d:1", number+1)
	if m.Replaces != nil {
		addr = m.Replaces.Addr
	}
	m.Member = local.New(local.Options{
		Name: fmt.Sprint("m", number), Zone: m.Zone, Addr: addr, Weight: 1,
		Interval: 100 * time.Millisecond, Timeout: 2 * time.Second, Clock: clock{m.ClockRate},
	})
	m.State.Store(lifecycle.Active)
	m.Group = group.New(m.Member, group.Config{
		Algorithm:  group.Unseal(consensus.New(consensus.Options{})),
		Settings:   m.Settings,
		SettleTime: 2 * time.Second,
		CheckAddr:  func(string) error { return nil },
		NodeMeta:   func() *protocol.NodeMeta { a := m.nodeMeta(); return &a },
		Call: func(ctx context.Context, to ring.Member, req mux.Request, wait peer.Wait) (mux.Reply, error) {
			ctx, cancel := context.WithTimeout(ctx, wait.Limit)
			defer cancel()
			return w.Call(ctx, m, to, req)
		},
		NewMachine: func() group.Machine { return new(Journal) },
		Capacity:   func() int64 { return Capacity },
		OnJoin:     func() {},
		OnDiscard:  func(generation uint64) { m.LostGenerations = append(m.LostGenerations, generation) },
	})
	if w.OnCreate != nil {
		w.OnCreate(m)
	}
	w.mu.Lock()
	w.Members = append(w.Members, m)
	w.mu.Unlock()
	w.UpdateViews()
	m.Go(m.Pauses.Run)
	m.Go(m.Group.Run)
	w.T.Cleanup(func() { m.Tasks.Close(); m.Tasks.Wait() })
	return m
}

func (m *Member) nodeMeta() protocol.NodeMeta {
	return protocol.NodeMeta{Member: m.Self(), ReplicationFactor: 2, Algorithm: ring.Algorithm}
}

// UpdateViews sets every member's view to the set of all live members.
func (w *Cluster) UpdateViews() { w.SetViews(func(*Member, *Member) bool { return true }) }

// SetViews sets the view of every member. A member a sees itself, and sees each
// live member b for which sees(a, b) returns true.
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

// Call delivers a request from one member to another and returns the reply,
// subject to latency and broken links.
func (w *Cluster) Call(
	ctx context.Context, from *Member, to ring.Member, req mux.Request,
) (reply mux.Reply, err error) {
	// A request that has been sent is delivered even if its sender stops
	// waiting.
	w.sleepLatency(time.Millisecond)
	w.mu.Lock()
	m := w.Members[slices.IndexFunc(w.Members, func(m *Member) bool { return m.Incarnation == to.Incarnation })]
	forwardOK := !w.cut[[2]uint64{from.Incarnation, to.Incarnation}]
	returnOK := !w.cut[[2]uint64{to.Incarnation, from.Incarnation}]
	dead := m.dead
	for _, successor := range w.Members {
		reachable := !successor.dead && !w.cut[[2]uint64{from.Incarnation, successor.Incarnation}]
		if dead && reachable && successor.Addr == m.Addr {
			peer := mux.Identity{Name: successor.Name, Incarnation: successor.Incarnation}
			err = &mux.HandshakeError{Code: mux.RefusedIncarnation, Peer: peer}
		}
	}
	w.mu.Unlock()
	if err != nil {
		return reply, err
	}
	if dead {
		return reply, errRefused
	}
	replies := make(chan mux.Reply, 1)
	// The handler keeps running even if the caller has returned.
	if forwardOK && !m.Go(func(ctx context.Context) {
		resp := m.Group.Serve(ctx, req)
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

// sleepLatency sleeps for the latency of one message. The argument is the
// default, used if w.Delay is nil.
func (w *Cluster) sleepLatency(latency time.Duration) {
	if w.Delay != nil {
		latency = w.Delay()
	}
	time.Sleep(latency)
}

// Kill stops a member abruptly. The member stays in the other members' views
// until UpdateViews is called.
func (w *Cluster) Kill(m *Member) {
	w.mu.Lock()
	m.dead = true
	w.mu.Unlock()
	m.Tasks.Cancel()
}

// Alive returns the members that have not been killed.
func (w *Cluster) Alive() []*Member {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(w.Members), func(m *Member) bool { return m.dead })
}

// Partition splits the cluster into two sides. It cuts all links between the
// sides and removes each side from the other's views.
func (w *Cluster) Partition(side func(*Member) bool) {
	w.CutLinks(func(a, b *Member) bool { return side(a) != side(b) })
	w.SetViews(func(a, b *Member) bool { return side(a) == side(b) })
}

// CutLinks breaks the one-way links for which cut returns true, and restores
// all other links.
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

// FullyConnected reports whether no link is broken.
func (w *Cluster) FullyConnected() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.cut) == 0
}

// Heal restores all links and adds all live members to every view.
func (w *Cluster) Heal() {
	w.CutLinks(func(*Member, *Member) bool { return false })
	w.UpdateViews()
}

// Await polls until cond returns true, and returns the elapsed time. It fails
// the test with msg if that takes longer than timeout.
func (w *Cluster) Await(timeout time.Duration, msg string, cond func() bool) time.Duration {
	start := time.Now()
	for !cond() {
		require.Less(w.T, time.Since(start), timeout, msg)
		time.Sleep(5 * time.Millisecond)
		w.Check()
	}
	return time.Since(start)
}

// HaveLeases returns a condition for Await that is true when all the given
// members have a lease.
func HaveLeases(members ...*Member) func() bool {
	return func() bool {
		return !slices.ContainsFunc(members, func(m *Member) bool { return !m.Group.HasLease() })
	}
}

// Check verifies the group's safety invariant: of any two journals in one generation, one
// is a prefix of the other.
func (w *Cluster) Check() {
	synctest.Wait()
	longest := make(map[uint64]string)
	for _, m := range w.Alive() {
		generation := m.Group.Stats().Generation
		a := longest[generation]
		b := m.Applied()
		require.True(w.T, strings.HasPrefix(a, b) || strings.HasPrefix(b, a), "the log of %s has diverged", m.Name)
		longest[generation] = max(a, b)
	}
}

// Applied returns the concatenated commands that the member has applied.
func (m *Member) Applied() (text string) {
	m.Group.Inspect(func(machine group.Machine, _ bool) { text = machine.(*Journal).Text })
	return text
}

// Execute commits a command. The member must be the leader.
func (m *Member) Execute(command string) error {
	_, err := m.Group.Execute(m.Ctx, m.Group.LeaderPosition(), []byte(command))
	return err
}

// Capacity is the group.Config.Capacity of every member.
const Capacity = 1 << 20

// A Journal is a [group.Machine] that concatenates its commands.
type Journal struct{ Text string }

// Apply implements [group.Machine].
func (j *Journal) Apply(_ *protocol.Group, _ uint64, _ time.Duration, command []byte) any {
	return j.Load(command)
}

// NextExpiry implements [group.Machine]. The distant time keeps the log's clock current.
func (j *Journal) NextExpiry() time.Duration {
	if j.InUse() {
		return protocol.MaxTTL
	}
	return 0
}

// InUse implements [group.Machine].
func (j *Journal) InUse() bool { return j.Text != "" }

// Bytes implements [group.Machine].
func (j *Journal) Bytes() int64 { return int64(len(j.Text)) }

// Clone implements [group.Machine].
func (j *Journal) Clone() group.Machine { return new(*j) }

// Records implements [group.Machine].
func (j *Journal) Records() iter.Seq[[]byte] { return slices.Chunk([]byte(j.Text), 100) }

// Load implements [group.Machine].
func (j *Journal) Load(records []byte) error {
	j.Text += string(records)
	return nil
}
