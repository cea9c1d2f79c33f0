package linear

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// What snapshots have of linearizable caches. Any member of the group gathers it and writes it back, so that a client
// that has no such cache can ask for it as well.

// errNoGroup is the error of a restore where no member may have linearizable caches.
var errNoGroup = errors.New("the file has linearizable caches, and no member can hold them: set Config.Consensus")

// Pages returns what all linearizable caches hold from a place on, and the place to go on from; zero: that was all.
func (s *Engine) Pages(ctx context.Context, from protocol.Cursor) ([]protocol.LinearEntry, protocol.Cursor, error) {
	if l := s.caches.Load(); l != nil && s.NodeMeta != nil {
		return l.Pages(ctx, from)
	}
	reply, ok, err := s.callAnyMember(ctx, &protocol.LinearSnapshot{From: from})
	if err != nil || !ok {
		return nil, protocol.Cursor{}, err
	}
	a, err := protocol.ReadLinearScanResponse(reply.Body)
	return a.Entries, a.Next, err
}

// Restore writes what a snapshot has of linearizable caches, and says what became of it. With dry set it writes
// nothing.
func (s *Engine) Restore(ctx context.Context, entries []protocol.LinearEntry, dryRun bool) (result protocol.RestoreResponse, err error) {
	if s.Algorithm != nil && s.NodeMeta != nil {
		return s.start().Restore(ctx, entries, dryRun)
	}
	reply, ok, err := s.callAnyMember(ctx, &protocol.LinearSnapshot{Restore: true, DryRun: dryRun, Entries: entries})
	switch {
	case err != nil:
		return result, err
	case !ok:
		return result, errNoGroup
	default:
		return protocol.ReadRestoreResponse(reply.Body)
	}
}

// askMember asks one member after the other until one answers that may have linearizable caches. ok is false when none
// may.
func (s *Engine) callAnyMember(ctx context.Context, q *protocol.LinearSnapshot) (reply mux.Reply, ok bool, err error) {
	body := q.Append(nil)
	for start := s.Local.Clock.Elapsed(); ; {
		err = nil
		for _, m := range slices.Clone(s.Local.View.Load().Members) {
			if m.Incarnation == s.Local.Incarnation {
				continue
			}
			reply, callErr := s.Peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpLinearSnapshot, Body: body}, nil)
			switch {
			case peer.IsGone(callErr): // and so is what it held
			case callErr != nil:
				err = fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m.Member, callErr)
			case reply.Code == protocol.ReplyOK:
				return reply, true, nil
			case reply.Code != protocol.ReplyUnsupported:
				err = peer.ReplyError(reply)
			}
		}
		if err == nil || ctx.Err() != nil || s.Local.Clock.Elapsed()-start > retryTimeout {
			return reply, false, err
		}
		task.Sleep(ctx, groupCallTimeout) // a member that does not answer is soon none any more
	}
}

// serveArchive does for another process what Pages and Restore do.
func (s *Engine) serveSnapshot(ctx context.Context, req mux.Request) mux.Reply {
	q, err := protocol.ReadLinearSnapshot(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	l := s.caches.Load()
	switch {
	case q.Restore:
		result, err := s.start().Restore(ctx, q.Entries, q.DryRun)
		if err != nil {
			return peer.ErrorReply(err)
		}
		return mux.Reply{Body: result.Append(nil)}
	case l == nil:
		return mux.Reply{Body: new(protocol.LinearScanResponse).Append(nil)} // there is no such cache
	default:
		return servePage(ctx, l, q.From)
	}
}

func servePage(ctx context.Context, l *Caches, from protocol.Cursor) mux.Reply {
	entries, next, err := l.Pages(ctx, from)
	if err != nil {
		return peer.ErrorReply(err)
	}
	size := 0
	for i := range entries {
		if size += len(entries[i].Value); i == protocol.MaxScanKeys || size > protocol.LinearSnapshotBytes && i > 0 {
			entries, next = entries[:i], CursorOf(entries[i].CacheKey)
			break
		}
	}
	a := protocol.LinearScanResponse{Entries: entries, Next: next}
	return mux.Reply{Body: a.Append(nil)}
}
