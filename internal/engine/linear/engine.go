package linear

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// retryTimeout is how long a request is retried while members are unresponsive.
// With the default lease, it is long enough for a new group to form.
const retryTimeout = 5 * time.Second

// EngineConfig holds the dependencies of an [Engine].
type EngineConfig struct {
	Local  *local.Member
	Store  *store.Store
	Peers  *peer.Pool
	Memory *store.Memory
	Reader *read.Reader
	Loader *load.Loader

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
	// OnGroupKnown is called once, when KnowsGroup becomes true. It must not block.
	OnGroupKnown func()
	// OnGroupLost is called when this node's group has been superseded by
	// another group and the node has discarded its linearizable data.
	OnGroupLost func(generation uint64)
}

// An Engine serves a node's linearizable caches and stores the node's share of
// their data. It is safe for concurrent use.
type Engine struct {
	EngineConfig
	broadcast *peer.Broadcast
	registry  registry

	knowsGroup atomic.Bool

	mu     sync.Mutex             // serializes calls to start
	caches atomic.Pointer[Caches] // nil until a linearizable cache is first used
}

// NewEngine returns an idle Engine. The node joins a group only when a
// linearizable cache is first used.
func NewEngine(p EngineConfig) *Engine {
	s := &Engine{EngineConfig: p}
	s.registry.lists, s.registry.mismatches = make(map[uint64]cacheList), make(map[string]ring.Member)
	s.registry.claimed, s.registry.exchanged = make(map[string]bool), make(chan struct{})
	s.broadcast = p.Peers.NewBroadcast(protocol.OpLinearCaches, s.encodeCacheList, s.handleListReply)
	return s
}

// KnowsGroup reports whether this node has ever received the state of a group.
func (s *Engine) KnowsGroup() bool { return s.knowsGroup.Load() }

// ObserveView must be called after each change of the view. If a member has
// announced a group, this node starts to look for that group and never founds
// another while that group may be alive.
func (s *Engine) ObserveView() {
	if s.Algorithm == nil || s.NodeMeta == nil || s.KnowsGroup() {
		return
	}
	if slices.ContainsFunc(s.Local.View.Load().Members, func(m protocol.NodeMeta) bool { return m.KnowsGroup }) {
		s.start().Group.ObserveView()
	}
}

// start returns the node's Caches. The first call creates them and starts the
// group and the background goroutines.
func (s *Engine) start() *Caches {
	if l := s.caches.Load(); l != nil {
		return l
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if l := s.caches.Load(); l != nil {
		return l
	}
	l := New(s.Local, Config{
		Call:          s.Peers.Call,
		Capacity:      s.Memory.LinearBytes,
		CacheLimit:    s.limitOf,
		OnUsageChange: s.Memory.AddOverhead,
		Timeout:       retryTimeout,
		Healthy:       s.Peers.Healthy,
		HedgeDelay:    s.Peers.TimeUntilHedge,

		AvailableBytes:     s.Store.Bytes,
		AvailableEvictions: s.availableEvictions,
		OnInvalidate: func(n protocol.CacheKey) {
			if f := s.registrationOf(n.Cache); f != nil {
				f.Invalidate(n.Key)
			}
		},
		OnInvalidateAll: func() {
			for _, f := range s.Store.Namespaces.Registrations() {
				if f.Linear {
					f.InvalidateAll()
				}
			}
		},
	})
	l.Group = group.New(s.Local, group.Config{
		Algorithm:  s.Algorithm,
		Settings:   s.Settings,
		Call:       l.Call,
		NodeMeta:   s.NodeMeta,
		CheckAddr:  s.checkAddr,
		SettleTime: s.SettleTime,
		OnAdopt: func(g *protocol.Group) {
			l.Adopt(g)
			if !s.knowsGroup.Swap(true) {
				s.OnGroupKnown()
			}
		},
		Progress: l.Progress,
		OnDiscard: func(generation uint64, served bool) {
			if l.DropAll(); served {
				s.OnGroupLost(generation)
			}
		},
		OnDataLost: func() { l.lostShards.Add(ring.Shards) },
	})
	s.Local.Go(l.Group.Run)
	s.Local.Go(l.Run)
	s.Local.Go(s.broadcast.Run)
	s.caches.Store(l)
	return l
}

// registrationOf returns the local registration of a linearizable cache, or nil
// if this node has not opened the cache as linearizable.
func (s *Engine) registrationOf(cache string) *store.Registration {
	if ns := s.Store.LookupNamespace([]byte(cache)); ns != nil {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			return f
		}
	}
	return nil
}

// HasLeaseAt reports whether this member's lease is valid at the given time on
// the local clock. If so, a read that started at that time may be served
// locally.
func (s *Engine) HasLeaseAt(at time.Duration) bool {
	l := s.caches.Load()
	return l != nil && l.Group.HasLeaseAt(at)
}

func (s *Engine) limitOf(cache string) int64 {
	if ns := s.Store.LookupNamespace([]byte(cache)); ns != nil {
		return s.Store.Limit(ns)
	}
	return 0
}

// availableEvictions implements [Config].AvailableEvictions.
func (s *Engine) availableEvictions() (count, size int64) {
	stats := s.Store.Entries.Stats()
	// A store that is far from full evicts only for the limits of single caches.
	if stats.Bytes > stats.MaxBytes/4*3 {
		size = stats.Bytes / max(stats.Entries, 1)
	}
	return int64(stats.Evictions), size
}

// Serve handles a peer's request concerning linearizable caches or the group.
func (s *Engine) Serve(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	switch {
	case req.Op == protocol.OpLinearCaches:
		return s.serveCacheList(from, req)
	case req.Op == protocol.OpConsistency:
		return mux.Reply{Body: []byte{byte(s.localConsistency(string(req.Body)))}}
	case s.Algorithm == nil:
		return mux.Reply{Code: protocol.ReplyUnsupported}
	case req.Op == protocol.OpLinearSnapshot:
		return s.serveSnapshot(ctx, req)
	}
	l := s.start()
	if group.Serves(req.Op) {
		return l.Group.Serve(ctx, req)
	}
	return l.Serve(ctx, req)
}

// ServeFast is like Serve, but never blocks. It returns false if the request
// must go through Serve.
func (s *Engine) ServeFast(req *mux.Request) (mux.Reply, bool) {
	if l := s.caches.Load(); l != nil {
		return l.ServeFast(req)
	}
	return mux.Reply{}, false
}

// Stats describes the consensus group as seen by this node.
type Stats struct {
	Generation, Epoch uint64
	Leader            ring.Member // current leader, or the zero value if unknown
	Voters            []ring.Member
	LeaseLeft         time.Duration // remaining lease time, or 0 without a lease
	ShardsLost        int64         // number of shards that lost all owners at once
	group.Settings
	Missing []ring.Member // see group.Stats
}

// Stats returns the state of the group, or the zero value if no linearizable
// cache has been used yet.
func (s *Engine) Stats() (stats Stats) {
	l := s.caches.Load()
	if l == nil {
		return stats
	}
	g := l.Group.Stats()
	stats = Stats{Generation: g.Generation, Epoch: g.Epoch, LeaseLeft: g.LeaseLeft, ShardsLost: l.LostShards()}
	stats.Settings, stats.Missing = g.Settings, g.Missing
	stats.Leader, _ = l.Group.Find(g.Leader)
	for _, id := range g.Voters {
		if m, ok := l.Group.Find(id); ok {
			stats.Voters = append(stats.Voters, m)
		}
	}
	return stats
}

// Report returns the group section of a status report, or nil if no
// linearizable cache has been used yet.
func (s *Engine) Report() *report.Group {
	if s.caches.Load() == nil {
		return nil
	}
	g := s.Stats()
	out := &report.Group{
		Generation:        fmt.Sprintf("%016x", g.Generation),
		Epoch:             g.Epoch,
		MinMembers:        g.MinMembers,
		Voters:            make([]string, len(g.Voters)),
		LeaseMs:           g.LeaseLeft.Seconds() * 1000,
		ShardsLost:        g.ShardsLost,
		ShardsUnavailable: s.caches.Load().UnavailableShards(),
	}
	if g.LeaseLeft == 0 {
		out.Problem = s.caches.Load().Group.Obstacle().Error()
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
	if s.Algorithm == nil || s.caches.Load() == nil && s.NodeMeta != nil {
		return group.ErrNoGroup
	}
	return s.start().Group.Reset(ctx) // A client finds the group on demand.
}

// AwaitReady blocks until this member has a lease, has synced its shards, and is
// settled in the group. Shards that no reachable member can provide are not waited
// for. On a client, AwaitReady blocks until the group is known. It returns
// immediately if no linearizable cache has been used.
func (s *Engine) AwaitReady(ctx context.Context) error {
	l := s.caches.Load()
	if l == nil {
		return nil
	}
	for {
		changed := l.Group.Changed()
		reason := s.notReadyReason(l)
		if reason == "" {
			return nil
		}
		select {
		case <-changed:
		case <-s.Local.Ctx.Done():
			return protocol.ErrClosed
		case <-ctx.Done():
			reason = cmp.Or(s.notReadyReason(l), reason) // The obstacle may have changed.
			return protocol.Errorf("wait until ready: %w: linearizable caches: %s", ctx.Err(), reason)
		}
	}
}

// checkAddr returns an error if addr is not a valid address for a group member.
// The empty address is valid only on a standalone node.
func (s *Engine) checkAddr(addr string) error {
	if addr == "" && s.NodeMeta != nil && s.Local.Self().Addr == "" {
		return nil
	}
	return peer.CheckDialable(addr)
}

// notReadyReason returns the reason this node cannot serve linearizable caches
// yet, or "" if it is ready.
func (s *Engine) notReadyReason(l *Caches) string {
	switch g := l.Group.Committed(); {
	case g != nil && s.NodeMeta == nil:
		return ""
	case g == nil || !l.Group.HasLease():
		return l.Group.Obstacle().Error()
	case l.SyncAttempted() != g.Current().Number:
		return "shards are still syncing"
	case !l.Group.Settled():
		return "the consensus group is still reassigning votes or shards"
	}
	return ""
}

// Leave blocks until this member's data has been handed off to other members.
// The member must already be in the Leaving state.
func (s *Engine) Leave(ctx context.Context) error {
	if l := s.caches.Load(); l != nil && s.NodeMeta != nil {
		return l.Group.Leave(ctx)
	}
	return nil
}

// Retire tells the other members that this member is gone for good. It is the last
// step of a graceful shutdown.
func (s *Engine) Retire(ctx context.Context) {
	if l := s.caches.Load(); l != nil && s.NodeMeta != nil {
		l.Group.Retire(ctx)
	}
}
