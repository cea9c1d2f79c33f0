// Package linear implements linearizable caches. The root package calls it
// through [Engine].
//
// The caches are one small map that Raft replicates to every voter; see package
// group. Every call goes to the leader. A write is an entry of the log, and a read
// waits until a quorum has confirmed the leader. A call passes through client.go on
// the caller, serve.go on the leader, and machine.go on each voter.
package linear

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/engine/turn"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// usageInterval is how often the memory of the log and the entries is accounted for.
const usageInterval = 100 * time.Millisecond

// EngineConfig holds the dependencies of an [Engine].
type EngineConfig struct {
	Local    *local.Member
	Store    *store.Store
	Peers    *peer.Pool
	Memory   *store.Memory
	Observer Observer

	// Algorithm is the consensus algorithm. If it is nil, this node neither
	// uses nor stores linearizable caches.
	Algorithm group.Algorithm
	// Settings is this node's group configuration, without zero fields.
	Settings group.Settings
	// NodeMeta returns this node's metadata. It is nil on a client.
	NodeMeta func() *protocol.NodeMeta
	// SettleTime is how long membership must be stable before the members
	// create a group.
	SettleTime time.Duration
}

// An Observer is told about changes of the node's consensus group.
type Observer interface {
	// OnGroupKnown is called once, when KnowsGroup becomes true. It must not block.
	OnGroupKnown()
	// OnGroupLost is called when this node's group has been superseded by
	// another group and the node has discarded its linearizable data.
	OnGroupLost(generation uint64)
}

// An Engine serves a node's linearizable caches. It is safe for concurrent use.
type Engine struct {
	EngineConfig
	broadcast *peer.Broadcast
	registry  registry

	turns turn.Table
	fence fence.Table

	knowsGroup atomic.Bool
	wasReady   atomic.Bool // whether AwaitReady has reported this node as ready

	mu    sync.Mutex                  // serializes calls to start
	group atomic.Pointer[group.Group] // nil until a linearizable cache is first used
}

// NewEngine returns an idle Engine. The node joins a group only when a
// linearizable cache is first used.
func NewEngine(p EngineConfig) *Engine {
	s := &Engine{EngineConfig: p}
	s.registry.lists = make(map[uint64]cacheList)
	s.registry.mismatches = make(map[string]ring.Member)
	s.registry.claimed = make(map[string]int64)
	s.registry.exchanged = make(chan struct{})
	s.broadcast = p.Peers.NewBroadcast(protocol.OpLinearCaches, s.encodeCacheList, s.handleListReply)
	return s
}

// KnowsGroup reports whether this node has ever received the state of a group.
func (s *Engine) KnowsGroup() bool { return s.knowsGroup.Load() }

// ObserveView must be called after each change of the view. If a member has
// announced a group, this node starts to look for that group and never founds
// another while that group may be alive.
func (s *Engine) ObserveView() {
	s.registry.mu.Lock()
	s.updateStoreLocked()
	s.registry.mu.Unlock()
	s.lookForGroup()
}

func (s *Engine) lookForGroup() {
	if s.Algorithm == nil || s.NodeMeta == nil || s.KnowsGroup() {
		return
	}
	if slices.ContainsFunc(s.Local.View.Load().Members, func(m protocol.NodeMeta) bool { return m.KnowsGroup }) {
		s.start().ObserveView()
	}
}

// start returns the node's participant in the group. The first call creates it and
// starts the background goroutines.
func (s *Engine) start() *group.Group {
	if g := s.group.Load(); g != nil {
		return g
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if g := s.group.Load(); g != nil {
		return g
	}
	g := group.New(s.Local, group.Config{
		Algorithm:  s.Algorithm,
		Settings:   s.Settings,
		Call:       s.Peers.Call,
		NodeMeta:   s.NodeMeta,
		CheckAddr:  s.checkAddr,
		SettleTime: s.SettleTime,
		NewMachine: func() group.Machine { return newMachine() },
		Capacity:   s.Memory.LinearCapacity,
		OnJoin: func() {
			if !s.knowsGroup.Swap(true) {
				s.Observer.OnGroupKnown()
			}
		},
		OnDiscard: s.Observer.OnGroupLost,
	})
	s.Local.Go(g.Run)
	s.Local.Go(s.broadcast.Run)
	s.Local.Go(func(ctx context.Context) {
		for ; ctx.Err() == nil; task.Sleep(ctx, usageInterval) {
			s.Memory.SetLinearUsage(g.Bytes())
		}
	})
	s.group.Store(g)
	return g
}

// Usage describes one cache on this member.
type Usage struct {
	Entries, Bytes int64
	// Keys equals Entries on the leader, and is 0 on the other members. The sum over
	// all members therefore includes each key once.
	Keys int64
}

// Stored returns the usage of each cache that has entries on this member, by name.
// It includes the caches that this process has not created.
func (s *Engine) Stored() map[string]Usage {
	stored := make(map[string]Usage)
	if g := s.group.Load(); g != nil {
		g.Inspect(func(m group.Machine, isLeader bool) {
			for name, t := range m.(*machine).tables {
				u := Usage{Entries: int64(t.byCursor.Len()), Bytes: t.bytes}
				if isLeader {
					u.Keys = u.Entries
				}
				if u.Entries > 0 {
					stored[name] = u
				}
			}
		})
	}
	return stored
}

// LocalStats returns the storage statistics of a cache on this node.
func (s *Engine) LocalStats(cache string) bytestore.NamespaceStats {
	u := s.Stored()[cache]
	return bytestore.NamespaceStats{Entries: u.Entries, Bytes: u.Bytes, MaxBytes: s.limitOf(cache)}
}

// Stats returns the state of the group, or the zero value if no linearizable
// cache has been used yet.
func (s *Engine) Stats() group.Stats {
	if g := s.group.Load(); g != nil {
		return g.Stats()
	}
	return group.Stats{}
}

// Report returns the group section of a status report, or nil if no
// linearizable cache has been used yet.
func (s *Engine) Report() *report.Group {
	if s.group.Load() == nil {
		return nil
	}
	g := s.Stats()
	out := &report.Group{
		Generation: fmt.Sprintf("%016x", g.Generation),
		Epoch:      g.Epoch,
		MinMembers: g.MinMembers,
		Voters:     make([]string, len(g.Voters)),
		LeaseMs:    g.LeaseLeft.Seconds() * 1000,
		GroupsLost: g.GroupsLost,
	}
	if g.LeaseLeft == 0 {
		out.Problem = s.group.Load().Obstacle().Error()
	}
	for _, m := range g.Missing {
		out.Missing = append(out.Missing, m.String())
	}
	if g.Leader.Incarnation != 0 {
		out.Leader = local.GossipName(g.Leader.Incarnation)
	}
	for i, m := range g.Voters {
		out.Voters[i] = local.GossipName(m.Incarnation)
	}
	return out
}

// Reset declares the unreachable members dead. See [group.Group.Reset].
func (s *Engine) Reset(ctx context.Context) error {
	if s.Algorithm == nil || (s.group.Load() == nil && s.NodeMeta != nil) {
		return group.ErrNoGroup
	}
	return s.start().Reset(ctx) // A client finds the group on demand.
}

// AwaitReady waits for the group, if there is one; see [group.Group.AwaitReady]. Once it
// has returned nil, it always does, even if a group is started later.
func (s *Engine) AwaitReady(ctx context.Context) error {
	if s.wasReady.Load() {
		return nil
	}
	s.lookForGroup()
	if g := s.group.Load(); g != nil {
		if err := g.AwaitReady(ctx); err != nil {
			return err
		}
	}
	if ctx.Value(observerKey{}) == nil {
		s.wasReady.Store(true)
	}
	return nil
}

type observerKey struct{}

// AsObserver returns a context with which AwaitReady does not remember its result. A test
// harness uses it, so that the application's first call still waits for the group.
func AsObserver(ctx context.Context) context.Context {
	return context.WithValue(ctx, observerKey{}, true)
}

// checkAddr returns an error if addr is not a valid address for a group member.
// The empty address is valid only on a standalone node.
func (s *Engine) checkAddr(addr string) error {
	if addr == "" && s.NodeMeta != nil && s.Local.Self().Addr == "" {
		return nil
	}
	return peer.CheckDialable(addr)
}

// Leave blocks until this member's vote and data have been handed off to other members.
// The member must already be in the Leaving state.
func (s *Engine) Leave(ctx context.Context) error {
	if g := s.group.Load(); g != nil && s.NodeMeta != nil {
		return g.Leave(ctx)
	}
	return nil
}

// Retire tells the other members that this member is gone for good. It is the last
// step of a graceful shutdown.
func (s *Engine) Retire(ctx context.Context) {
	if g := s.group.Load(); g != nil && s.NodeMeta != nil {
		g.Retire(ctx)
	}
}
