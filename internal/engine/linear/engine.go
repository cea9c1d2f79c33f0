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
	soon = 250 * time.Millisecond
	// patience is how long a caller waits for members that do not answer. A group is founded within that.
	patience = 5 * time.Second
)

// Parts are what linearizable caches work with.
type Parts struct {
	Local  *local.Member
	Store  *store.Store
	Peers  *peer.Pool
	Memory *store.Memory
	Reader *read.Reader
	Loader *load.Loader

	Algorithm    group.Algorithm           // nil: this process has no such caches, and no part in them
	Announcement func() *protocol.NodeMeta // nil: a client
	Settle       time.Duration             // for how long members see each other before they found a group
	Lost         func(generation uint64)   // hears that all that a group held is gone, since another one goes on
}

// Engine are those of this process, and what it holds of those of others. Its methods may be called concurrently.
type Engine struct {
	Parts
	notice *peer.Notice
	names  names

	mu   sync.Mutex             // held while they begin
	held atomic.Pointer[Caches] // nil: there is no such cache yet
}

// NewEngine returns the linearizable caches of a node, of which there are none.
func NewEngine(p Parts) *Engine {
	s := &Engine{Parts: p}
	s.names.told, s.names.differ = make(map[uint64]told), make(map[string]ring.Member)
	s.notice = p.Peers.NewNotice(protocol.OpLinear, s.list, s.differs)
	return s
}

// begin starts the group and what is held, if that is not done yet.
func (s *Engine) begin() *Caches {
	if l := s.held.Load(); l != nil {
		return l
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if l := s.held.Load(); l != nil {
		return l
	}
	l := New(s.Local, Config{
		Call: func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error) {
			return s.Peers.Call(ctx, to, req, nil)
		},
		Room: s.Memory.Room, Limit: s.limitOf, Spent: s.Memory.Spend, Patience: patience, Healthy: s.Peers.Healthy, Overdue: s.Peers.Overdue,
		Wrote: func(n protocol.Name) {
			if f := s.faceOf(n.Cache); f != nil {
				f.Forget(n.Key)
			}
		},
		Moved: func() {
			for _, f := range s.Store.Spaces.Faces() {
				if f.Linear {
					f.ForgetAll()
				}
			}
		},
	})
	l.Group = group.New(s.Local, group.Config{
		Algorithm: s.Algorithm, Announcement: s.Announcement, CheckAddr: s.checkAddr, Settle: s.Settle,
		Call: func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error) {
			ctx, cancel := context.WithTimeout(ctx, soon)
			defer cancel()
			return s.Peers.Call(ctx, to, req, nil)
		},
		Adopted: l.Adopt, Filled: l.Filled,
		Lost: func(generation uint64) {
			l.Forget()
			s.Lost(generation)
		},
	})
	s.Local.Go(l.Group.Run)
	s.Local.Go(l.Run)
	s.Local.Go(s.notice.Run)
	s.held.Store(l)
	return l
}

// faceOf returns the face of a linearizable cache that this process has made. Nil: it has not.
func (s *Engine) faceOf(cache string) *store.Registration {
	if ns := s.Store.Known([]byte(cache)); ns != nil {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			return f
		}
	}
	return nil
}

// LeasedAt reports whether this member may answer by what it holds a call that began at a moment on its clock.
func (s *Engine) LeasedAt(at time.Duration) bool {
	l := s.held.Load()
	return l != nil && l.Group.LeasedAt(at)
}

func (s *Engine) limitOf(cache string) int64 {
	if ns := s.Store.Known([]byte(cache)); ns != nil {
		return s.Store.Limit(ns)
	}
	return 0
}

// Serve answers another member.
func (s *Engine) Serve(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	switch {
	case req.Op == protocol.OpLinear:
		return s.serveNames(from, req)
	case req.Op == protocol.OpConsistency:
		return mux.Reply{Body: []byte{byte(s.localConsistency(string(req.Body)))}}
	case s.Algorithm == nil:
		return mux.Reply{Code: protocol.ReplyUnsupported}
	case req.Op == protocol.OpArchive:
		return s.serveArchive(ctx, req)
	}
	l := s.begin()
	switch req.Op {
	case protocol.OpGiveUp:
		return mux.Reply{Body: protocol.EncodeDigest(uint64(l.GiveUp()))}
	case protocol.OpLease, protocol.OpAgree, protocol.OpEpoch:
		return l.Group.Serve(ctx, req)
	default:
		return l.Serve(ctx, req)
	}
}

// ServeFast is Serve for what takes no waiting.
func (s *Engine) ServeFast(req *mux.Request) (mux.Reply, bool) {
	if l := s.held.Load(); l != nil {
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
	l := s.held.Load()
	if l == nil {
		return stats
	}
	g := l.Group.Stats()
	stats = Stats{Generation: g.Generation, Epoch: g.Epoch, LeaseLeft: g.LeaseLeft, ShardsLost: l.Lost()}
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
	if s.held.Load() == nil {
		return nil
	}
	g := s.Stats()
	told := &report.Group{
		Generation: fmt.Sprintf("%016x", g.Generation), Epoch: g.Epoch, Voters: make([]string, len(g.Voters)),
		LeaseMs: g.LeaseLeft.Seconds() * 1000, ShardsLost: g.ShardsLost, ShardsAway: s.held.Load().Away(),
	}
	if g.Leader.Incarnation != 0 {
		told.Leader = local.GossipName(g.Leader.Incarnation)
	}
	for i, m := range g.Voters {
		told.Voters[i] = local.GossipName(m.Incarnation)
	}
	return told
}

// Reset goes on without the members that this one does not see, since a person says that they are dead: it founds the
// group anew if that has no majority without them, and has what they held begun anew if no other member has it.
func (s *Engine) Reset(ctx context.Context) error {
	l := s.held.Load()
	if l == nil {
		return group.ErrNone
	}
	agreed := l.Group.Agreed()
	if agreed == nil || !l.Group.Leased() {
		return l.Group.Reset(ctx)
	}
	var given atomic.Int64
	var asking sync.WaitGroup
	for _, m := range agreed.Present().Members {
		asking.Go(func() {
			if m.Incarnation == s.Local.Incarnation {
				given.Add(int64(l.GiveUp()))
			} else if reply, err := s.Peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpGiveUp}, nil); err == nil {
				count, _ := protocol.ReadDigest(reply.Body)
				given.Add(int64(count))
			}
		})
	}
	if asking.Wait(); given.Load() == 0 {
		return errors.New("peercache: the group has a majority, and what its members hold is there: nothing is to be reset")
	}
	return nil
}

// AwaitReady waits until this member may answer for the keys that it holds, and has all that is to be had of them; one
// that is a client, until it knows the group. It returns at once when there is no such cache.
func (s *Engine) AwaitReady(ctx context.Context) error {
	l := s.held.Load()
	if l == nil {
		return nil
	}
	for {
		changed := l.Group.Changed()
		lacks := s.unready(l)
		if lacks == "" {
			return nil
		}
		select {
		case <-changed:
		case <-s.Local.Life.Done():
			return protocol.ErrClosed
		case <-ctx.Done():
			return protocol.Errorf("wait until ready: %w: linearizable caches: %s", ctx.Err(), lacks)
		}
	}
}

// checkAddr says what keeps members of the group from being reached at an address. A node alone has none.
func (s *Engine) checkAddr(addr string) error {
	if addr == "" && s.Announcement != nil && s.Local.Self().Addr == "" {
		return nil
	}
	return peer.CheckDialable(addr)
}

// unready says what this member lacks to answer for linearizable caches; empty: nothing.
func (s *Engine) unready(l *Caches) string {
	switch g := l.Group.Agreed(); {
	case g == nil || g.Open == 0:
		return "no group of members has agreed on anything yet"
	case s.Announcement == nil:
		return ""
	case !l.Group.Leased():
		return "a majority of the group's voters has not confirmed this member"
	case l.Tried() != g.Present().Number:
		return "not all that others have is here yet"
	}
	return ""
}

// Leave waits until others hold what this member does, which says that it is leaving.
func (s *Engine) Leave(ctx context.Context) error {
	if l := s.held.Load(); l != nil && s.Announcement != nil {
		return l.Group.Leave(ctx)
	}
	return nil
}
