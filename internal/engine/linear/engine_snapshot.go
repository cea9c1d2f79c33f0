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

// This file routes snapshot requests for linearizable caches. Any group member
// can collect or restore the entries on behalf of another node, so snapshots
// also work from a client that has no linearizable cache.

// errNoGroup is returned by Restore if no member is configured to store
// linearizable caches.
var errNoGroup = errors.New(
	"snapshot contains linearizable caches, but no member supports them; set Config.Consensus")

// Pages returns one page of the entries of all linearizable caches, starting at
// the given cursor. It also returns the cursor of the next page, or the zero
// Cursor after the last page.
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

// Restore writes snapshot entries to linearizable caches and counts the
// outcomes. If dryRun is set, it only reports what it would do.
func (s *Engine) Restore(
	ctx context.Context, entries []protocol.LinearEntry, dryRun bool,
) (result protocol.RestoreResponse, err error) {
	if s.Algorithm != nil && s.NodeMeta != nil {
		return s.start().Restore(ctx, entries, dryRun)
	}
	q := &protocol.LinearSnapshot{Restore: true, DryRun: dryRun, Entries: entries}
	reply, ok, err := s.callAnyMember(ctx, q)
	switch {
	case err != nil:
		return result, err
	case !ok:
		return result, errNoGroup
	default:
		return protocol.ReadRestoreResponse(reply.Body)
	}
}

// callAnyMember sends q to one member after another until a member that
// supports linearizable caches handles it. It returns ok == false and a nil
// error if no member supports them.
func (s *Engine) callAnyMember(
	ctx context.Context, q *protocol.LinearSnapshot,
) (reply mux.Reply, ok bool, err error) {
	body := q.Append(nil)
	for start := s.Local.Clock.Elapsed(); ; {
		err = nil
		for _, m := range slices.Clone(s.Local.View.Load().Members) {
			if m.Incarnation == s.Local.Incarnation {
				continue
			}
			req := mux.Request{Op: protocol.OpLinearSnapshot, Body: body}
			reply, callErr := s.Peers.Call(ctx, m.Member, req, peer.Wait{})
			switch {
			case peer.IsGone(callErr):
				// A member that has exited has no data to contribute.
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
		// Wait for the failure detector to remove unresponsive members.
		task.Sleep(ctx, callTimeout)
	}
}

// serveSnapshot performs Pages or Restore on behalf of a peer.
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
		// No linearizable cache has been used, so the page is empty.
		return mux.Reply{Body: new(protocol.LinearScanResponse).Append(nil)}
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
		size += len(entries[i].Value)
		if i == protocol.MaxScanKeys || size > protocol.LinearSnapshotBytes && i > 0 {
			entries, next = entries[:i], CursorOf(entries[i].CacheKey)
			break
		}
	}
	a := protocol.LinearScanResponse{Entries: entries, Next: next}
	return mux.Reply{Body: a.Append(nil)}
}
