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
	// soon is how long a member has to answer about the group.
	groupCallTimeout = 250 * time.Millisecond
	// patience is how long a caller waits for members that do not answer. A group is founded within that.
	retryTimeout = 5 * time.Second
)

// Parts are what linearizable caches work with.
type EngineConfig struct {
	Local  *local.Member
	Store  *store.Store
	Peers  *peer.Pool
	Memory *store.Memory
	Reader *read.Reader
	Loader *load.Loader

	Algorithm   group.Algorithm           // nil: this process has no such caches, and no part in them
	NodeMeta    func() *protocol.NodeMeta // nil: a client
	SettleTime  time.Duration             // for how long members see each other before they found a group
	OnGroupLost func(generation uint64)   // hears that all that a group held is gone, since another one goes on
}

// Engine are those of this process, and what it holds of those of others. Its methods may be called concurrently.
type Engine struct {
	EngineConfig
	broadcast *peer.Broadcast
	registry  registry

	mu     sync.Mutex             // held while they begin
	caches atomic.Pointer[Caches] // nil: there is no such cache yet
}

// NewEngine returns the linearizable caches of a node, of which there are none.
func NewEngine(p EngineConfig) *Engine {
	s := &Engine{EngineConfig: p}
	s.registry.lists, s.registry.mismatches = make(map[uint64]cacheList), make(map[string]ring.Member)
	s.broadcast = p.Peers.NewBroadcast(protocol.OpLinearCaches, s.encodeCacheList, s.recordMismatches)
	return s
}

// begin starts the group and what is held, if that is not done yet.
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
		Capacity: s.Memory.StoreBytes, CacheLimit: s.limitOf, OnUsageChange: s.Memory.AddOverhead, Timeout: retryTimeout, Healthy: s.Peers.Healthy, HedgeDelay: s.Peers.TimeUntilHedge,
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

// faceOf returns the face of a linearizable cache that this process has made. Nil: it has not.
func (s *Engine) registrationOf(cache string) *store.Registration {
	if ns := s.Store.LookupNamespace([]byte(cache)); ns != nil {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			return f
		}
	}
	return nil
}

// LeasedAt reports whether this member may answer by what it holds a call that began at a moment on its clock.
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

// Serve answers another member.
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

// ServeFast is Serve for what takes no waiting.
func (s *Engine) ServeFast(req *mux.Request) (mux.Reply, bool) {
	if l := s.caches.Load(); l != nil {
		return l.ServeFast(req)
	}
	return mux.Reply{}, false
}

// Stats is what this member knows of the group.
type Stats struct {
	Generation, Epoch uint64
	Leader            ring.Member // zero: none is known
	Voters            []ring.Member
	LeaseLeft         time.Duration // 0: this member has none
	ShardsLost        int64         // of which all owners were gone at once
}

// Stats returns it. It is zero when there is no such cache yet.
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

// Report returns what a report has of that. Nil: there is no such cache yet.
func (s *Engine) Report() *report.Group {
	if s.caches.Load() == nil {
		return nil
	}
	g := s.Stats()
	out := &report.Group{
		Generation: fmt.Sprintf("%016x", g.Generation), Epoch: g.Epoch, Voters: make([]string, len(g.Voters)),
		LeaseMs: g.LeaseLeft.Seconds() * 1000, ShardsLost: g.ShardsLost, ShardsUnavailable: s.caches.Load().UnavailableShards(),
	}
	if g.Leader.Incarnation != 0 {
		out.Leader = local.GossipName(g.Leader.Incarnation)
	}
	for i, m := range g.Voters {
		out.Voters[i] = local.GossipName(m.Incarnation)
	}
	return out
}

// Reset goes on without the members that this one does not see, since a person says that they are dead: it founds the
// group anew if that has no majority without them, and has what they held begun anew if no other member has it.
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
			} else if reply, err := s.Peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpDeclareDead}, nil); err == nil {
				count, _ := protocol.ReadDigest(reply.Body)
				unavailable.Add(int64(count))
			}
		})
	}
	if wg.Wait(); unavailable.Load() == 0 {
		return errors.New("peercache: the group has a majority, and what its members hold is there: nothing is to be reset")
	}
	return nil
}

// AwaitReady waits until this member may answer for the keys that it holds, and has all that is to be had of them; one
// that is a client, until it knows the group. It returns at once when there is no such cache.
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

// checkAddr says what keeps members of the group from being reached at an address. A node alone has none.
func (s *Engine) checkAddr(addr string) error {
	if addr == "" && s.NodeMeta != nil && s.Local.Self().Addr == "" {
		return nil
	}
	return peer.CheckDialable(addr)
}

// unready says what this member lacks to answer for linearizable caches; empty: nothing.
func (s *Engine) notReadyReason(l *Caches) string {
	switch g := l.Group.Committed(); {
	case g == nil || g.FirstLeasedEpoch == 0:
		return "no group of members has agreed on anything yet"
	case s.NodeMeta == nil:
		return ""
	case !l.Group.HasLease():
		return "a majority of the group's voters has not confirmed this member"
	case l.SyncAttempted() != g.Current().Number:
		return "not all that others have is here yet"
	}
	return ""
}

// Leave waits until others hold what this member does, which says that it is leaving.
func (s *Engine) Leave(ctx context.Context) error {
	if l := s.caches.Load(); l != nil && s.NodeMeta != nil {
		return l.Group.Leave(ctx)
	}
	return nil
}
