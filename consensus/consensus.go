// Package consensus provides the consensus algorithm that linearizable caches
// require. It is a separate package so that programs without linearizable
// caches do not link it. To enable it, set Config.Consensus:
//
//	node, err := peercache.Start(ctx, peercache.Config{
//		Consensus: consensus.New(consensus.Options{}),
//		...
//	})
//
// The algorithm is Raft (Ongaro and Ousterhout, "In Search of an Understandable
// Consensus Algorithm", 2014), as implemented by go.etcd.io/raft.
package consensus

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/peercache/peercache/internal/engine/group"
)

// Options configures the consensus group. The zero value is valid.
//
// All members should use the same Options. If they differ, as during a rolling
// update, the group uses the largest value of each field. [peercache.Start]
// reports values that are out of range.
type Options struct {
	// MinMembers is the number of members that it takes to found a group, and that
	// the group must have in order to serve requests. With fewer members, calls to
	// Linearizable caches fail with [peercache.ErrUnavailable].
	//
	// As long as the cluster has fewer than 2*MinMembers processes, no failure can
	// produce two groups that both serve requests. Set MinMembers to a majority of
	// the cluster's size: 2 for three members, 3 for five. A service that runs as a
	// single replica but has Join or Discover set needs 1.
	//
	// If zero, it is 2 on a node with Join or Discover, and 1 otherwise. Set it
	// explicitly on a seed node that has neither, or the seed founds a group of its
	// own whenever it restarts.
	MinMembers int

	// Lease is how long a member may serve requests after it last reached a
	// majority of the voters. When a member fails, writes to its keys stall for
	// one Lease, and for up to two if it was the leader. A member that is
	// descheduled for most of a Lease loses its keys to other members and has to
	// copy them back. Raise Lease to 3 seconds or more under a tight CPU quota or
	// long pauses. Calls are retried for about 5 seconds, so with a Lease above 2
	// seconds, writes may fail during a failover.
	//
	// It must be between 200 ms and 30 seconds, and should be at least ten times the
	// round-trip time between any two members. If zero, it is one second.
	Lease time.Duration

	// DeadAfter is how long a member may be without a lease before the group gives up on
	// it, so that pods that never return need no operator. The member loses its vote,
	// unless fewer than three or MinMembers voters would remain. Keys that only such
	// members had lose their values, which is logged and counted in
	// [peercache.GroupStats].ShardsLost. If the member was only partitioned, it discards
	// its data and rejoins.
	//
	// The time counts only while the group has a quorum, and starts again under a new
	// leader. A positive value must be at least Lease. If zero, it is 5 minutes. A negative
	// value means never, and takes precedence over the settings of other members.
	DeadAfter time.Duration
}

// New returns the Raft algorithm for use as [peercache.Config].Consensus. The
// result may be shared by several nodes.
func New(o Options) Raft { return Raft{group.Settings(o)} }

// Raft implements [peercache.Consensus]. The zero value uses the default [Options].
type Raft struct{ settings group.Settings }

// Settings implements [peercache.Consensus].
func (a Raft) Settings() group.Settings { return a.settings }

const (
	electionTicks  = 10
	heartbeatTicks = 2

	// retainedEntries is the number of log entries kept after a snapshot, so
	// that slightly lagging replicas can catch up without one.
	retainedEntries = 64
	// maxMessageBytes limits the size of an append message. A single entry may
	// exceed it.
	maxMessageBytes = 64 << 10
	maxInflight     = 64 // maximum unacknowledged append messages per replica
)

// Start implements [peercache.Consensus].
func (Raft) Start(o group.Options) (group.Replica, error) {
	r := &replica{storage: raft.NewMemoryStorage()}
	if len(o.Voters) > 0 {
		initial := &raftpb.Snapshot{Data: o.State, Metadata: &raftpb.SnapshotMetadata{
			Index:     new(uint64(1)),
			Term:      new(uint64(1)),
			ConfState: &raftpb.ConfState{Voters: slices.Sorted(slices.Values(o.Voters))},
		}}
		if err := r.storage.ApplySnapshot(initial); err != nil {
			return nil, err
		}
		r.conf, r.applied = initial.Metadata.ConfState, 1
	}
	node, err := raft.NewRawNode(&raft.Config{
		ID:                       o.Self,
		ElectionTick:             electionTicks,
		HeartbeatTick:            heartbeatTicks,
		Storage:                  r.storage,
		Applied:                  r.applied,
		MaxSizePerMsg:            maxMessageBytes,
		MaxInflightMsgs:          maxInflight,
		MaxCommittedSizePerReady: math.MaxUint64,
		CheckQuorum:              true,
		PreVote:                  true,
		StepDownOnRemoval:        true,
		Logger:                   logger{o.Log},
	})
	if err != nil {
		return nil, fmt.Errorf("consensus: %w", err)
	}
	r.node = node
	return r, nil
}

// A replica implements group.Replica with a raft.RawNode and an in-memory log.
type replica struct {
	node    *raft.RawNode
	storage *raft.MemoryStorage

	conf    *raftpb.ConfState // configuration as of the applied index
	applied uint64            // index of the last entry processed by Output

	pendingTokens []uint64         // Confirm tokens still waiting for a quorum
	readStates    []raft.ReadState // confirmed tokens whose read index is not yet applied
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

// resubmitConfirms reissues the pending ReadIndex requests after a
// configuration change. Raft reevaluates a pending request only when a
// heartbeat response arrives. If the change leaves this replica as the only
// voter, no response would ever arrive.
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
		// Raft interprets an empty change as a request to leave the joint
		// configuration.
		return nil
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
			// A resubmitted token may be confirmed twice, so ignore duplicates.
			if i := slices.Index(r.pendingTokens, binary.BigEndian.Uint64(s.RequestCtx)); i >= 0 {
				r.pendingTokens = slices.Delete(r.pendingTokens, i, i+1)
				r.readStates = append(r.readStates, s)
			}
		}
		for _, m := range ready.Messages {
			if body, err := proto.Marshal(m); err == nil {
				out.Messages = append(out.Messages, group.Message{To: m.GetTo(), Body: body})
			}
			// Report success right away. If the snapshot is lost, the
			// follower's next heartbeat response makes Raft send it again.
			if m.GetType() == raftpb.MsgSnap {
				r.node.ReportSnapshot(m.GetTo(), raft.SnapshotFinish)
			}
		}
		r.node.Advance(ready)
		isConfChange := func(e *raftpb.Entry) bool { return e.GetType() != raftpb.EntryNormal }
		if slices.ContainsFunc(ready.CommittedEntries, isConfChange) {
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

// persist saves the snapshot, entries and hard state of a Ready in memory. They
// need not be written to disk, because a restarted process never rejoins under
// the same replica ID.
func (r *replica) persist(ready raft.Ready) {
	if !raft.IsEmptySnap(ready.Snapshot) {
		must(r.storage.ApplySnapshot(ready.Snapshot))
	}
	must(r.storage.Append(ready.Entries))
	if !raft.IsEmptyHardState(ready.HardState) {
		must(r.storage.SetHardState(ready.HardState))
	}
}

// apply applies a committed entry and returns its command, or nil if the entry
// is a configuration change.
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
		return // the latest snapshot is already up to date
	}
	if r.applied > retainedEntries {
		// Compact fails only if the log has already been compacted this far.
		_ = r.storage.Compact(r.applied - retainedEntries)
	}
}

func (r *replica) Status() group.Status {
	// Use BasicStatus, because this method runs for every message and
	// RawNode.Status copies the progress of every replica.
	status := r.node.BasicStatus()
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

// must panics if err is not nil, which indicates a bug in this package. Package
// group recovers from the panic and discards the replica.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
