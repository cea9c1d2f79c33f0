// Package consensus lets the members of a cluster agree, for caches that are
// linearizable. It is a package of its own so that programs which have none do not link it:
//
//	node, err := peercache.Start(ctx, peercache.Config{
//		Consensus: consensus.New(consensus.Options{}),
//		...
//	})
//
// The algorithm is Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus
// Algorithm", 2014), as go.etcd.io/raft implements it.
package consensus

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/peercache/peercache/internal/engine/group"
)

// Options are for what may be configured one day. The zero value is right.
type Options struct{}

// New returns the algorithm, for [peercache.Config].Consensus. Several nodes may share it.
func New(Options) group.Algorithm { return algorithm{} }

type algorithm struct{}

const (
	electionTicks  = 10
	heartbeatTicks = 2

	retainedEntries = 64 // behind the last state, for replicas that are a little late
	// messageBytes is when a message is large enough. One entry may be larger.
	maxMessageBytes = 64 << 10
	maxInflight     = 64 // messages to one replica that it has not answered
)

// Start implements group.Algorithm.
func (algorithm) Start(o group.Options) (group.Replica, error) {
	r := &replica{storage: raft.NewMemoryStorage()}
	if len(o.Voters) > 0 {
		initial := &raftpb.Snapshot{Data: o.State, Metadata: &raftpb.SnapshotMetadata{
			Index: new(uint64(1)), Term: new(uint64(1)), ConfState: &raftpb.ConfState{Voters: slices.Sorted(slices.Values(o.Voters))},
		}}
		if err := r.storage.ApplySnapshot(initial); err != nil {
			return nil, err
		}
		r.conf, r.applied = initial.Metadata.ConfState, 1
	}
	node, err := raft.NewRawNode(&raft.Config{
		ID: o.Self, ElectionTick: electionTicks, HeartbeatTick: heartbeatTicks, Storage: r.storage, Applied: r.applied,
		MaxSizePerMsg: maxMessageBytes, MaxInflightMsgs: maxInflight, MaxCommittedSizePerReady: math.MaxUint64,
		CheckQuorum: true, PreVote: true, StepDownOnRemoval: true, Logger: logger{o.Log},
	})
	if err != nil {
		return nil, fmt.Errorf("consensus: %w", err)
	}
	r.node = node
	return r, nil
}

// A replica is a RawNode with its log in memory.
type replica struct {
	node    *raft.RawNode
	storage *raft.MemoryStorage

	conf    *raftpb.ConfState // as of applied
	applied uint64            // the last entry that Output gave

	pendingTokens []uint64         // tokens of Confirm that are not in confirmed yet
	readStates    []raft.ReadState // whose commands were not given yet
}

func (r *replica) Tick() { r.node.Tick() }

func (r *replica) Step(message []byte) error {
	m := new(raftpb.Message)
	if err := proto.Unmarshal(message, m); err != nil {
		return fmt.Errorf("consensus: %w", err)
	}
	return r.node.Step(m)
}

func (r *replica) Propose(command []byte) error { return r.node.Propose(command) }

func (r *replica) Transfer(to uint64) { r.node.TransferLeader(to) }

func (r *replica) Confirm(token uint64) {
	r.pendingTokens = append(r.pendingTokens, token)
	r.node.ReadIndex(binary.BigEndian.AppendUint64(nil, token))
}

// confirmAgain asks the present voters what others were asked. Raft counts only answers that come after the
// change, and a single voter gets none.
func (r *replica) resubmitConfirms() {
	tokens := r.pendingTokens
	r.pendingTokens = nil
	if r.node.BasicStatus().RaftState != raft.StateLeader {
		return
	}
	for _, token := range tokens {
		r.Confirm(token)
	}
}

func (r *replica) Configure(voters, learners []uint64) error {
	current := r.node.Status().Config
	change := new(raftpb.ConfChangeV2)
	add := func(kind raftpb.ConfChangeType, id uint64) {
		change.Changes = append(change.Changes, &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(id)})
	}
	for _, id := range voters {
		if _, isVoter := current.Voters[0][id]; !isVoter {
			add(raftpb.ConfChangeAddNode, id)
		}
	}
	for _, id := range learners {
		if _, isLearner := current.Learners[id]; !isLearner {
			add(raftpb.ConfChangeAddLearnerNode, id)
		}
	}
	for _, known := range []map[uint64]struct{}{current.Voters[0], current.Learners} {
		for id := range known {
			if !slices.Contains(voters, id) && !slices.Contains(learners, id) {
				add(raftpb.ConfChangeRemoveNode, id)
			}
		}
	}
	if len(change.Changes) == 0 {
		return nil // raft would take it for the end of a change
	}
	return r.node.ProposeConfChange(change)
}

func (r *replica) Output() (out group.Output) {
	before := r.applied
	for r.node.HasReady() {
		ready := r.node.Ready()
		r.persist(ready)
		if !raft.IsEmptySnap(ready.Snapshot) {
			meta := ready.Snapshot.GetMetadata()
			out.State, out.Commands = ready.Snapshot.GetData(), nil
			r.conf, r.applied = meta.GetConfState(), meta.GetIndex()
		}
		for _, e := range ready.CommittedEntries {
			if command := r.apply(e); len(command) > 0 {
				out.Commands = append(out.Commands, command)
			}
		}
		for _, s := range ready.ReadStates {
			if i := slices.Index(r.pendingTokens, binary.BigEndian.Uint64(s.RequestCtx)); i >= 0 { // else it was asked twice
				r.pendingTokens = slices.Delete(r.pendingTokens, i, i+1)
				r.readStates = append(r.readStates, s)
			}
		}
		for _, m := range ready.Messages {
			if body, err := proto.Marshal(m); err == nil {
				out.Messages = append(out.Messages, group.Message{To: m.GetTo(), Body: body})
			}
			if m.GetType() == raftpb.MsgSnap { // it is sent again when it is lost: the receiver's answer to a heartbeat shows that
				r.node.ReportSnapshot(m.GetTo(), raft.SnapshotFinish)
			}
		}
		r.node.Advance(ready)
		if slices.ContainsFunc(ready.CommittedEntries, func(e *raftpb.Entry) bool { return e.GetType() != raftpb.EntryNormal }) {
			r.resubmitConfirms()
		}
	}
	out.Applied = r.applied != before
	r.readStates = slices.DeleteFunc(r.readStates, func(s raft.ReadState) bool {
		if s.Index > r.applied {
			return false
		}
		out.Confirmed = append(out.Confirmed, binary.BigEndian.Uint64(s.RequestCtx))
		return true
	})
	return out
}

// store keeps what raft wants to find again: in memory, since a process that is gone never comes back
// as the same replica.
func (r *replica) persist(ready raft.Ready) {
	if !raft.IsEmptySnap(ready.Snapshot) {
		must(r.storage.ApplySnapshot(ready.Snapshot))
	}
	must(r.storage.Append(ready.Entries))
	if !raft.IsEmptyHardState(ready.HardState) {
		must(r.storage.SetHardState(ready.HardState))
	}
}

// apply returns the command of an entry. One with another configuration has none.
func (r *replica) apply(e *raftpb.Entry) []byte {
	r.applied = e.GetIndex()
	switch e.GetType() {
	case raftpb.EntryConfChange:
		change := new(raftpb.ConfChange)
		must(proto.Unmarshal(e.GetData(), change))
		r.conf = r.node.ApplyConfChange(change)
	case raftpb.EntryConfChangeV2:
		change := new(raftpb.ConfChangeV2)
		must(proto.Unmarshal(e.GetData(), change))
		r.conf = r.node.ApplyConfChange(change)
	default:
		return e.GetData()
	}
	return nil
}

func (r *replica) Keep(state []byte) {
	if _, err := r.storage.CreateSnapshot(r.applied, r.conf, state); err != nil {
		return // nothing new
	}
	if r.applied > retainedEntries {
		_ = r.storage.Compact(r.applied - retainedEntries) // an error says that it was done before
	}
}

func (r *replica) Status() group.Status {
	status := r.node.BasicStatus() // Status copies what is under way to each replica, and this is called for every message
	s := group.Status{
		Term: status.GetTerm(), Leader: status.Lead, Changing: len(r.conf.GetVotersOutgoing()) > 0,
		Voters: slices.Clone(r.conf.GetVoters()), Learners: slices.Clone(r.conf.GetLearners()),
	}
	if len(s.Learners) > 0 {
		for id, p := range r.node.Status().Progress {
			if p.IsLearner && p.Match > 0 && p.Match+retainedEntries > r.applied {
				s.Current = append(s.Current, id)
			}
		}
	}
	slices.Sort(s.Voters)
	slices.Sort(s.Learners)
	slices.Sort(s.Current)
	return s
}

// must panics when memory fails to keep what it is given, which is a fault of this package. The group
// goes on without the replica then.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
