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
	if l := s.held.Load(); l != nil && s.Announcement != nil {
		return l.Pages(ctx, from)
	}
	reply, ok, err := s.askMember(ctx, &protocol.Archive{From: from})
	if err != nil || !ok {
		return nil, protocol.Cursor{}, err
	}
	a, err := protocol.ReadListed(reply.Body)
	return a.Cells, a.Next, err
}

// Restore writes what a snapshot has of linearizable caches, and says what became of it. With dry set it writes
// nothing.
func (s *Engine) Restore(ctx context.Context, cells []protocol.LinearEntry, dry bool) (did protocol.Restored, err error) {
	if s.Algorithm != nil && s.Announcement != nil {
		return s.begin().Restore(ctx, cells, dry)
	}
	reply, ok, err := s.askMember(ctx, &protocol.Archive{Back: true, Dry: dry, Cells: cells})
	switch {
	case err != nil:
		return did, err
	case !ok:
		return did, errNoGroup
	default:
		return protocol.ReadRestored(reply.Body)
	}
}

// askMember asks one member after the other until one answers that may have linearizable caches. ok is false when none
// may.
func (s *Engine) askMember(ctx context.Context, q *protocol.Archive) (reply mux.Reply, ok bool, err error) {
	body := q.Append(nil)
	for began := s.Local.Clock.Elapsed(); ; {
		err = nil
		for _, m := range slices.Clone(s.Local.View.Load().Members) {
			if m.Incarnation == s.Local.Incarnation {
				continue
			}
			reply, callErr := s.Peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpArchive, Body: body}, nil)
			switch {
			case peer.IsGone(callErr): // and so is what it held
			case callErr != nil:
				err = fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m.Member, callErr)
			case reply.Code == protocol.ReplyOK:
				return reply, true, nil
			case reply.Code != protocol.ReplyUnsupported:
				err = peer.ReplyFailure(reply)
			}
		}
		if err == nil || ctx.Err() != nil || s.Local.Clock.Elapsed()-began > patience {
			return reply, false, err
		}
		task.Sleep(ctx, soon) // a member that does not answer is soon none any more
	}
}

// serveArchive does for another process what Pages and Restore do.
func (s *Engine) serveArchive(ctx context.Context, req mux.Request) mux.Reply {
	q, err := protocol.ReadArchive(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	l := s.held.Load()
	switch {
	case q.Back:
		did, err := s.begin().Restore(ctx, q.Cells, q.Dry)
		if err != nil {
			return peer.ErrorReply(err)
		}
		return mux.Reply{Body: did.Append(nil)}
	case l == nil:
		return mux.Reply{Body: new(protocol.Listed).Append(nil)} // there is no such cache
	default:
		return servePage(ctx, l, q.From)
	}
}

func servePage(ctx context.Context, l *Caches, from protocol.Cursor) mux.Reply {
	cells, next, err := l.Pages(ctx, from)
	if err != nil {
		return peer.ErrorReply(err)
	}
	size := 0
	for i := range cells {
		if size += len(cells[i].Value); i == protocol.MaxScanned || size > protocol.ArchiveBytes && i > 0 {
			cells, next = cells[:i], PlaceOf(cells[i].Name)
			break
		}
	}
	a := protocol.Listed{Cells: cells, Next: next}
	return mux.Reply{Body: a.Append(nil)}
}
