package linear

import (
	"context"
	"errors"
	"fmt"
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

const (
	// groupCallTimeout is the timeout for Raft messages, lease renewals and
	// other calls made by package group.
	groupCallTimeout = 250 * time.Millisecond
	// retryTimeout is how long a request is retried while members are
	// unresponsive. It is long enough for a new group to form.
	retryTimeout = 5 * time.Second
)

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
	// NodeMeta returns this node's metadata. It is nil on a client.
	NodeMeta func() *protocol.NodeMeta
	// SettleTime is how long membership must be stable before the members
	// create a group.
	SettleTime time.Duration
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

	mu     sync.Mutex             // serializes calls to start
	caches atomic.Pointer[Caches] // nil until a linearizable cache is first used
}

// NewEngine returns an idle Engine. The node joins a group only when a
// linearizable cache is first used.
func NewEngine(p EngineConfig) *Engine {
	s := &Engine{EngineConfig: p}
	s.registry.lists, s.registry.mismatches = make(map[uint64]cacheList), make(map[string]ring.Member)
	s.broadcast = p.Peers.NewBroadcast(protocol.OpLinearCaches, s.encodeCacheList, s.recordMismatches)
	return s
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
		Call: func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error) {
			return s.Peers.Call(ctx, to, req, nil)
		},
		Capacity:      s.Memory.StoreBytes,
		CacheLimit:    s.limitOf,
		OnUsageChange: s.Memory.AddOverhead,
		Timeout:       retryTimeout,
		Healthy:       s.Peers.Healthy,
		HedgeDelay:    s.Peers.TimeUntilHedge,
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
		Algorithm: s.Algorithm, NodeMeta: s.NodeMeta, CheckAddr: s.checkAddr, SettleTime: s.SettleTime,
		Call: func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error) {
			ctx, cancel := context.WithTimeout(ctx, groupCallTimeout)
			defer cancel()
			return s.Peers.Call(ctx, to, req, nil)
		},
		OnAdopt: l.Adopt, Synced: l.Synced,
		OnLost: func(generation uint64) {
			l.DropAll()
			s.OnGroupLost(generation)
		},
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
	switch req.Op {
	case protocol.OpDeclareDead:
		return mux.Reply{Body: protocol.EncodeDigest(uint64(l.DeclareUnreachableDead()))}
	case protocol.OpLease, protocol.OpRaft, protocol.OpEpoch:
		return l.Group.Serve(ctx, req)
	default:
		return l.Serve(ctx, req)
	}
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
		Voters:            make([]string, len(g.Voters)),
		LeaseMs:           g.LeaseLeft.Seconds() * 1000,
		ShardsLost:        g.ShardsLost,
		ShardsUnavailable: s.caches.Load().UnavailableShards(),
	}
	if g.Leader.Incarnation != 0 {
		out.Leader = local.GossipName(g.Leader.Incarnation)
	}
	for i, m := range g.Voters {
		out.Voters[i] = local.GossipName(m.Incarnation)
	}
	return out
}

// Reset recovers from the permanent loss of members. By calling it, the
// operator asserts that all members missing from this node's view are dead. If
// the group has lost its quorum, Reset re-creates it from the remaining
// members. Otherwise, shards that were stored only on the dead members restart
// empty.
func (s *Engine) Reset(ctx context.Context) error {
	l := s.caches.Load()
	if l == nil {
		return group.ErrNoGroup
	}
	committed := l.Group.Committed()
	if committed == nil || !l.Group.HasLease() {
		return l.Group.Reset(ctx)
	}
	var unavailable atomic.Int64
	var wg sync.WaitGroup
	for _, m := range committed.Current().Members {
		wg.Go(func() {
			if m.Incarnation == s.Local.Incarnation {
				unavailable.Add(int64(l.DeclareUnreachableDead()))
				return
			}
			reply, err := s.Peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpDeclareDead}, nil)
			if err == nil {
				count, _ := protocol.ReadDigest(reply.Body)
				unavailable.Add(int64(count))
			}
		})
	}
	if wg.Wait(); unavailable.Load() == 0 {
		return errors.New("peercache: reset not needed: " +
			"a majority of the voters is reachable and all shards are available")
	}
	return nil
}

// AwaitReady blocks until this member has a lease and has synced its shards,
// except for shards that no reachable member can provide. On a client, it
// blocks until the group is known. It returns immediately if no linearizable
// cache has been used.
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
	case g == nil || g.FirstLeasedEpoch == 0:
		return "consensus group has not formed yet"
	case s.NodeMeta == nil:
		return ""
	case !l.Group.HasLease():
		return "this member has no lease from a majority of the voters"
	case l.SyncAttempted() != g.Current().Number:
		return "shards are still syncing"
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
