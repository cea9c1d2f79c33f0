package consensus

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/testing/long"
)

// A network delivers messages between replicas in random order and drops some
// of them.
type network struct {
	t        *testing.T
	rand     *rand.Rand
	replicas map[uint64]*member
	inflight []packet
	loss     float64
	cut      map[uint64]bool
}

// A packet is a message, together with the state of a snapshot.
type packet struct {
	group.Message
	from  uint64
	state string
}

// A member is a replica with a state machine that concatenates the committed
// commands.
type member struct {
	group.Replica
	state     string
	confirmed []uint64
}

func newNetwork(t *testing.T, seed uint64) *network {
	return &network{t: t, rand: rand.New(rand.NewPCG(seed, 1)), replicas: map[uint64]*member{}, cut: map[uint64]bool{}}
}

func (n *network) start(id uint64, voters ...uint64) *member {
	o := group.Options{Self: id, Voters: voters, Index: 1, Log: slog.New(slog.DiscardHandler)}
	r, err := group.Unseal(Raft{}).Start(o)
	require.NoError(n.t, err)
	m := &member{Replica: r, state: "begin"}
	n.replicas[id] = m
	return m
}

// run advances all replicas by the given number of ticks and delivers their
// messages.
func (n *network) run(ticks int) {
	for range ticks {
		for _, id := range n.ids() {
			n.replicas[id].Tick()
			n.processOutput(id, packet{})
		}
		var snapshots []packet
		for len(n.inflight) > 0 {
			i := n.rand.IntN(len(n.inflight))
			m := n.inflight[i]
			n.inflight = slices.Delete(n.inflight, i, i+1)
			to := n.replicas[m.To]
			if to != nil && !n.cut[m.To] && !n.cut[m.from] && n.rand.Float64() >= n.loss {
				_ = to.Step(m.Body) // Step returns an error for messages from removed replicas.
				n.processOutput(m.To, m)
			}
			if m.state != "" {
				snapshots = append(snapshots, m)
			}
		}
		for _, m := range snapshots {
			n.replicas[m.from].Probe(m.To)
		}
	}
}

func (n *network) ids() (ids []uint64) {
	for id := range n.replicas {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// processOutput applies a replica's committed commands and queues its outgoing
// messages.
func (n *network) processOutput(id uint64, received packet) {
	m := n.replicas[id]
	out := m.Output()
	if out.Restored {
		m.state = received.state
	}
	for _, e := range out.Committed {
		m.state += " " + string(e.Data)
	}
	m.confirmed = append(m.confirmed, out.Confirmed...)
	m.Compact(keepBytes, limitBytes)
	if out.Response != nil {
		out.Messages = append(out.Messages, group.Message{To: received.from, Body: out.Response})
	}
	for _, message := range out.Messages {
		n.inflight = append(n.inflight, packet{Message: message, from: id})
	}
	for _, to := range out.Lagging {
		body, isSnapshot := m.NextAppend(to, 1+n.rand.IntN(100))
		p := packet{To: to, Body: body, from: id}
		if isSnapshot {
			p.state = m.state
		}
		if body != nil {
			n.inflight = append(n.inflight, p)
		}
	}
}

const keepBytes, limitBytes = 10 * entryOverhead, 50 * entryOverhead

func (m *member) term() uint64 {
	_, term := m.Leader()
	return term
}

// leader returns the current leader, running the network until one is elected.
func (n *network) leader() (uint64, *member) {
	for range 200 {
		best := uint64(0)
		term := uint64(0)
		for _, id := range n.ids() {
			if leader, its := n.replicas[id].Leader(); leader == id && !n.cut[id] && its > term {
				best = id
				term = its
			}
		}
		if best != 0 {
			return best, n.replicas[best]
		}
		n.run(5)
	}
	require.FailNow(n.t, "no leader was elected")
	return 0, nil
}

func TestOneVoter(t *testing.T) {
	n := newNetwork(t, 1)
	one := n.start(7, 7)
	n.leader()
	require.NoError(t, one.Propose([]byte("a")))
	one.Confirm(5)
	n.run(1)
	require.Equal(t, "begin a", one.state)
	require.Equal(t, []uint64{5}, one.confirmed)
}

// TestConfirmWhileVotersChange checks that pending Confirm calls complete even
// if all other voters are removed before they respond.
func TestConfirmWhileVotersChange(t *testing.T) {
	for seed := range uint64(50) {
		n := newNetwork(t, seed)
		n.start(1, 1)
		_, leader := n.leader()
		n.start(2)
		n.start(3)
		require.NoError(t, leader.Configure([]uint64{1, 2, 3}, nil))
		n.run(20)
		n.loss = 0.4
		require.NoError(t, leader.Configure([]uint64{1}, nil))
		tokens := []uint64{}
		term := leader.term()
		for i := range uint64(30) {
			leader.Confirm(i)
			tokens = append(tokens, i)
			n.run(1)
		}
		if s := leader.Status(); s.Leader == 1 && leader.term() == term {
			require.ElementsMatch(t, tokens, leader.confirmed, "seed %d", seed)
		}
	}
}

// TestGrowAndReplace grows a single-voter log to three voters and then replaces
// the original voter.
func TestGrowAndReplace(t *testing.T) {
	n := newNetwork(t, 2)
	n.start(1, 1)
	_, leader := n.leader()
	for i := range 200 {
		require.NoError(t, leader.Propose(fmt.Append(nil, i)))
		n.run(1)
	}
	n.start(2)
	n.start(3)
	require.NoError(t, leader.Configure([]uint64{1}, []uint64{2, 3}))
	n.run(10)
	s := leader.Status()
	require.Equal(t, []uint64{2, 3}, s.Current)
	require.Equal(t, []uint64{1}, s.Voters)
	require.Equal(t, leader.state, n.replicas[3].state)
	require.NoError(t, leader.Configure([]uint64{1, 2, 3}, nil))
	n.run(10)
	require.Equal(t, group.Status{Leader: 1, Voters: []uint64{1, 2, 3}}, leader.Status())

	n.cut[1] = true
	n.run(30)
	id, next := n.leader()
	require.NotEqual(t, uint64(1), id)
	n.start(4)
	require.NoError(t, next.Configure([]uint64{1, 2, 3}, []uint64{4}))
	n.run(10)
	require.NoError(t, next.Configure([]uint64{2, 3, 4}, nil))
	n.run(10)
	require.NoError(t, next.Propose([]byte("end")))
	n.run(10)
	for _, id := range []uint64{2, 3, 4} {
		require.True(t, strings.HasSuffix(n.replicas[id].state, "199 end"), n.replicas[id].state)
		require.Equal(t, []uint64{2, 3, 4}, n.replicas[id].Status().Voters)
	}
	require.NotContains(t, n.replicas[1].state, "end")

	next.Transfer(4)
	n.run(5)
	id, _ = n.leader()
	require.Equal(t, uint64(4), id)
}

// TestConfirm checks that Confirm succeeds on a leader with a quorum, and never
// on a partitioned leader.
func TestConfirm(t *testing.T) {
	n := newNetwork(t, 3)
	for id := range uint64(3) {
		n.start(id+1, 1, 2, 3)
	}
	id, old := n.leader()
	n.run(5)
	old.Confirm(1)
	n.run(5)
	require.Equal(t, []uint64{1}, old.confirmed)
	n.cut[id] = true
	old.Confirm(2)
	n.run(40)
	_, next := n.leader()
	require.NoError(t, next.Propose([]byte("later")))
	n.run(5)
	n.cut[id] = false
	n.run(20)
	require.Equal(t, []uint64{1}, old.confirmed)
	require.Equal(t, next.state, old.state)
}

// TestReplicasAgree drops messages, partitions replicas and changes the voters
// at random. Each replica's log must be a prefix of the longest log, and no
// command may be committed twice.
func TestReplicasAgree(t *testing.T) {
	long.Medium(t)
	for seed := range uint64(60) {
		n := newNetwork(t, seed)
		n.loss = 0.1
		for id := range uint64(5) {
			if id < 3 {
				n.start(id+1, 1, 2, 3)
			} else {
				n.start(id + 1)
			}
		}
		for step := range 150 {
			id := 1 + n.rand.Uint64N(5)
			m := n.replicas[id]
			switch n.rand.IntN(12) {
			case 0:
				n.cut[id] = len(n.cut) == 0
				if !n.cut[id] {
					clear(n.cut)
				}
			case 1:
				voters := []uint64{1, 2, 3, 4, 5}
				n.rand.Shuffle(5, func(i, j int) { voters[i], voters[j] = voters[j], voters[i] })
				if s := m.Status(); s.Leader == id && slices.Contains(voters[:3], id) {
					_ = m.Configure(voters[:3], voters[3:])
				}
			default:
				if leader, _ := m.Leader(); leader != 0 {
					_ = n.replicas[leader].Propose(fmt.Append(nil, step, "a"), fmt.Append(nil, step, "b"))
				}
			}
			n.run(1 + n.rand.IntN(8))
		}
		clear(n.cut)
		n.loss = 0
		n.run(100)
		longest := ""
		for _, m := range n.replicas {
			if len(m.state) > len(longest) {
				longest = m.state
			}
		}
		for id, m := range n.replicas {
			require.True(
				t,
				strings.HasPrefix(longest, m.state),
				"seed %d: replica %d has %q, which is not a prefix of %q",
				seed,
				id,
				m.state,
				longest,
			)
		}
		commands := strings.Fields(longest)
		require.Greater(t, len(commands), 20, "seed %d", seed)
		slices.Sort(commands)
		require.Equal(t, slices.Compact(slices.Clone(commands)), commands, "seed %d", seed)
	}
}

// TestBadMessages checks that malformed messages do not affect a replica.
func TestBadMessages(t *testing.T) {
	n := newNetwork(t, 4)
	m := n.start(1, 1)
	n.leader()
	for _, body := range [][]byte{nil, {0xff}, binary.BigEndian.AppendUint64(nil, 1), []byte("garbage")} {
		_ = m.Step(body)
		n.run(1)
	}
	require.NoError(t, m.Propose([]byte("a")))
	n.run(1)
	require.Equal(t, "begin a", m.state)
}

// The leader keeps the entries that a follower has missed, but only up to the limit.
func TestLogIsBounded(t *testing.T) {
	n := newNetwork(t, 5)
	for id := range uint64(3) {
		n.start(id+1, 1, 2, 3)
	}
	id, leader := n.leader()
	n.run(5)
	follower := id%3 + 1
	n.cut[follower] = true
	var largest int64
	for i := range 200 {
		require.NoError(t, leader.Propose(fmt.Append(nil, i)))
		n.run(1)
		largest = max(largest, leader.Bytes())
	}
	require.InDelta(t, limitBytes, largest, keepBytes)
	require.LessOrEqual(t, leader.Bytes(), int64(keepBytes))
	clear(n.cut)
	n.run(10)
	require.Equal(t, leader.state, n.replicas[follower].state)
}

// The entries that follow a snapshot stay in the log while the snapshot is in transit.
// Otherwise its recipient would need another snapshot right away.
func TestLogIsKeptDuringSnapshot(t *testing.T) {
	n := newNetwork(t, 6)
	n.start(1, 1)
	_, leader := n.leader()
	require.NoError(t, leader.Configure([]uint64{1}, []uint64{2}))
	n.processOutput(1, packet{})
	learner := n.start(2)
	require.NoError(t, learner.Step(n.inflight[0].Body))
	require.NoError(t, leader.Step(learner.Output().Response))
	n.processOutput(1, packet{})
	require.NotEmpty(t, n.inflight[len(n.inflight)-1].state, "the leader sends a snapshot")
	for range 30 {
		require.NoError(t, leader.Propose([]byte("a")))
		n.processOutput(1, packet{})
	}
	require.Greater(t, leader.Bytes(), int64(30*entryOverhead))
}
