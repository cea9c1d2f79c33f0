package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// This file reads and restores backups of linearizable caches. Any member of the
// consensus group can collect or restore the entries on behalf of another node,
// so snapshots also work from a client that has no linearizable cache.

// errNoGroup is returned by Restore if no member is configured to store
// linearizable caches.
var errNoGroup = errors.New(
	"snapshot contains linearizable caches, but no member supports them; set Config.Consensus")

// Pages returns one page of the entries of all linearizable caches, starting at
// the given cursor. It also returns the cursor of the next page, or the zero
// cursor after the last page.
func (s *Engine) Pages(
	ctx context.Context, from protocol.LinearCursor,
) ([]protocol.LinearEntry, protocol.LinearCursor, error) {
	if s.group.Load() != nil && s.NodeMeta != nil {
		a, err := s.readPage(ctx, from)
		return a.Entries, a.Next, err
	}
	reply, ok, err := s.callAnyMember(ctx, &protocol.LinearSnapshot{From: from})
	if err != nil || !ok {
		return nil, protocol.LinearCursor{}, err
	}
	a, err := protocol.ReadLinearResponse(reply.Body)
	return a.Entries, a.Next, err
}

// Restore writes snapshot entries to linearizable caches and counts the
// outcomes. If dryRun is set, it only reports what it would do.
func (s *Engine) Restore(
	ctx context.Context, entries []protocol.LinearEntry, dryRun bool,
) (result protocol.RestoreResponse, err error) {
	if s.Algorithm != nil && s.NodeMeta != nil {
		return s.restore(ctx, entries, dryRun)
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
	switch {
	case q.Restore:
		result, err := s.restore(ctx, q.Entries, q.DryRun)
		if err != nil {
			return peer.ErrorReply(err)
		}
		return mux.Reply{Body: result.Append(nil)}
	case s.group.Load() == nil:
		// No linearizable cache has been used, so the page is empty.
		return mux.Reply{Body: new(protocol.LinearResponse).Append(nil)}
	}
	a, err := s.readPage(ctx, q.From)
	if err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: a.Append(nil)}
}

func (s *Engine) readPage(ctx context.Context, from protocol.LinearCursor) (protocol.LinearResponse, error) {
	return s.scan(ctx, protocol.LinearScan{From: from, Limit: protocol.MaxScanKeys, Values: true})
}

// restore implements Restore on a member. It skips the caches that have been written to
// since the group was founded, because it could bring back their deleted keys.
func (s *Engine) restore(
	ctx context.Context, entries []protocol.LinearEntry, dryRun bool,
) (result protocol.RestoreResponse, err error) {
	inUse, err := s.cachesInUse(ctx, entries)
	if err != nil {
		return result, err
	}
	errs := s.forEachKey(len(entries), func(i int) error {
		if inUse[entries[i].Cache] {
			return protocol.ErrConflict
		}
		return s.restoreEntry(ctx, entries[i], dryRun)
	})
	// A conflict may mean that the application has started to write during the restore.
	inUse, err = s.cachesInUse(ctx, entries)
	for i, e := range entries {
		switch conflict := errors.Is(errs[i], protocol.ErrConflict); {
		case errs[i] == nil:
			result.Counts[protocol.RestoredNew]++
			result.Bytes += int64(len(e.Key) + len(e.Value))
		case conflict && inUse[e.Cache]:
			result.Counts[protocol.RestoredInUse]++
		case conflict:
			result.Counts[protocol.RestoredPresent]++
		case errors.Is(errs[i], protocol.ErrFull), errors.Is(errs[i], protocol.ErrTooLarge):
			result.Counts[protocol.RestoredTooLarge]++
		default:
			err = cmp.Or(err, errs[i])
		}
	}
	return result, err
}

// restoreEntry writes one entry. It returns ErrConflict if the key already has a value or
// the cache is in use.
func (s *Engine) restoreEntry(ctx context.Context, e protocol.LinearEntry, dryRun bool) error {
	if !dryRun {
		_, err := s.write(ctx, &protocol.LinearWrite{Action: protocol.LinearRestore, Cond: true, LinearEntry: e}, 0)
		return err
	}
	a, err := s.read(ctx, protocol.OpLinearGet, e.CacheKey.Append(nil))
	if len(a.Entries) > 0 {
		return protocol.ErrConflict
	}
	return err
}

// cachesInUse reports for the caches of the given entries whether they have had writes
// other than restores.
func (s *Engine) cachesInUse(ctx context.Context, entries []protocol.LinearEntry) (map[string]bool, error) {
	inUse := make(map[string]bool)
	for _, e := range entries {
		if _, known := inUse[e.Cache]; !known {
			a, err := s.scan(ctx, protocol.LinearScan{From: protocol.LinearCursor{Cache: e.Cache}})
			if err != nil {
				return nil, err
			}
			inUse[e.Cache] = a.InUse
		}
	}
	return inUse, nil
}
