package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// This file is the leader's side of reads and writes.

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
	case group.Serves(req.Op):
		return s.start().Serve(ctx, req)
	}
	return s.serveCall(ctx, req)
}

// serveCall handles a read, a write or a scan, from a peer or from this node.
func (s *Engine) serveCall(ctx context.Context, req mux.Request) mux.Reply {
	g := s.start()
	reply := func(a protocol.LinearResponse) mux.Reply {
		a.Position = g.LeaderPosition()
		return mux.Reply{Body: a.Append(nil)}
	}
	switch req.Op {
	case protocol.OpLinearGet:
		if key, err := protocol.ReadLinearGet(req.Body); err == nil {
			return reply(serveQuery(ctx, g, getQuery(key)))
		}
	case protocol.OpLinearScan:
		if q, err := protocol.ReadLinearScan(req.Body); err == nil {
			return reply(serveQuery(ctx, g, scanQuery(q)))
		}
	case protocol.OpLinearWrite:
		if q, err := protocol.ReadLinearWrite(req.Body); err == nil {
			return reply(s.serveWrite(ctx, g, &q))
		}
	}
	return mux.Reply{Code: protocol.ReplyMalformed}
}

// serveQuery runs a query once a quorum has confirmed that this member is the leader. If
// the query finds an entry whose expiry is not committed yet, serveQuery commits
// an empty command to advance the machine's time, and repeats the query.
func serveQuery(ctx context.Context, g *group.Group, q query) protocol.LinearResponse {
	for start := g.LeaderPosition(); start.Generation != 0; {
		var a protocol.LinearResponse
		var ok bool
		if g.Read(ctx, func(m group.Machine, now time.Duration) { a, ok = q(m.(*machine), start.Time, now) }) != nil {
			break
		}
		if ok {
			return a
		}
		if _, err := g.Execute(ctx, start, nil); err != nil {
			break
		}
	}
	return protocol.LinearResponse{Status: protocol.LinearRejected}
}

// serveWrite commits a write. A read-modify-write first waits for its key's turn.
func (s *Engine) serveWrite(ctx context.Context, g *group.Group, q *protocol.LinearWrite) protocol.LinearResponse {
	if !q.Cond && !q.DerivesValue() {
		return s.commit(ctx, g, q)
	}
	a := protocol.LinearResponse{Status: protocol.LinearRejected} // if ctx ends before the turn
	_ = s.turns.Do(ctx, q.CacheKey, q.Turn, func() error {
		a = s.commit(ctx, g, q)
		return a.Err
	})
	return a
}

// commit appends a write to the log and waits for its outcome.
func (s *Engine) commit(ctx context.Context, g *group.Group, q *protocol.LinearWrite) protocol.LinearResponse {
	c := protocol.LinearCommand{LinearWrite: *q, Timestamp: s.Local.HLC.Next().Time, MaxBytes: s.limitOf(q.Cache)}
	result, err := g.Execute(ctx, q.After, c.Append(nil))
	switch {
	case errors.Is(err, group.ErrRejected):
		return protocol.LinearResponse{Status: protocol.LinearRejected}
	case err != nil:
		return protocol.LinearResponse{Status: protocol.LinearInDoubt}
	case result == nil:
		return protocol.LinearResponse{Status: protocol.LinearForgotten}
	}
	o := result.(*outcome)
	a := protocol.LinearResponse{Version: o.version, Counter: o.counter, Err: o.err}
	if a.Counter.TTL != 0 { // The outcome may be from an earlier attempt.
		a.Counter.TTL = max(a.Counter.TTL-max(g.LeaderPosition().Time-o.at, 0), 1)
	}
	if errors.Is(a.Err, errShareFull) {
		a.Err = s.nameSmallestMember(a.Err, g.Committed())
	}
	return a
}

// nameSmallestMember adds the lowest memory limit among the group's members to err.
// The state machine cannot do this, because the limits are not in the log.
func (s *Engine) nameSmallestMember(err error, g *protocol.Group) error {
	members := slices.DeleteFunc(slices.Clone(s.Local.View.Load().Members), func(m protocol.NodeMeta) bool {
		return g == nil || !ring.Contains(g.Members, m.Incarnation)
	})
	if len(members) == 0 {
		return err
	}
	smallest := slices.MinFunc(members, func(a, b protocol.NodeMeta) int {
		return cmp.Compare(a.Memory.Bytes, b.Memory.Bytes)
	})
	return fmt.Errorf("%w, which is %v on %v", err, smallest.Memory, smallest.Member)
}
