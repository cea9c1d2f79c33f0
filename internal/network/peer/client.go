package peer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// Got is the answer to OpGet.
type GetResult struct {
	Entry          protocol.Entry
	Found          bool            // entry is what the member holds, a tombstone even
	Loaded         bool            // or what it had to load
	Watermark      version.Version // when it was asked for what it holds, and that is nothing: what stands for what it forgot
	ClearWatermark version.Version // and when the cache was cleared there
	NotOwner       []ring.Member   // the owners of the key in the member's tables
}

// CallGet asks a member for a key. told, if not nil, is called with interim
// replies.
func (p *Pool) CallGet(ctx context.Context, m ring.Member, ns *store.Namespace, key string, mode uint8, asked bool, onProgress func(mux.Reply)) (result GetResult, err error) {
	ctx, end := p.Trace(ctx, tracing.Span{Op: "get", Cache: ns.Name, Peer: m.Name, Key: key, Keys: 1})
	defer func() { end(err) }()
	g := protocol.Get{Mode: mode, CanLoad: mode == protocol.GetLoad && ns.CanLoad(), FromOwner: asked, Cache: ns.Name, Key: key}
	reply, err := p.Call(ctx, m, mux.Request{Op: protocol.OpGet, Body: g.Append(nil)}, onProgress)
	if err != nil {
		return GetResult{}, err
	}
	return p.DecodeGetResult(m.Incarnation, &reply)
}

// ReadGot reads a member's answer to OpGet.
func (p *Pool) DecodeGetResult(from uint64, reply *mux.Reply) (GetResult, error) {
	switch reply.Code {
	case protocol.ReplyAbsent:
		r := wire.NewReader(reply.Body)
		if r.Len() == 0 {
			return GetResult{}, nil
		}
		g := GetResult{Watermark: protocol.ReadVersion(&r)}
		if r.Len() > 0 {
			g.ClearWatermark = protocol.ReadVersion(&r)
		}
		return g, r.End()
	case protocol.ReplyEntry, protocol.ReplyLoaded:
		r, t := wire.NewReader(reply.Body), protocol.NewEntryCodec(&p.Skew, from)
		e := t.ReadEntry(&r)
		return GetResult{Entry: e, Found: true, Loaded: reply.Code == protocol.ReplyLoaded}, r.End()
	case protocol.ReplyNotOwner:
		owners, err := protocol.ReadOwners(reply.Body)
		return GetResult{NotOwner: owners}, err
	default:
		return GetResult{}, ReplyError(*reply)
	}
}

// CallLent sends the outcome or a keepalive of a delegated load to the primary. It
// reports whether the primary still needed the load.
func (p *Pool) CallDelegated(ctx context.Context, m ring.Member, delegated *protocol.DelegatedResult) (needed bool, err error) {
	reply, err := p.CallWithIdleTimeout(ctx, delegatedTimeout, m, mux.Request{Op: protocol.OpDelegatedResult, Body: delegated.Encode()})
	return err == nil && reply.Code != protocol.ReplyAbsent, err
}

// CallCompare compares how far a member and this node are with shards, and returns a verdict for each. If it
// tells, the member fetches what it lacks.
func (p *Pool) CallCompare(ctx context.Context, m ring.Member, notify bool, shards []protocol.ShardVector) ([]protocol.Verdict, error) {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	q := protocol.Compare{Rejoins: p.Rejoins.Load(), Notify: notify, Shards: shards}
	reply, err := p.Call(ctx, m, mux.Request{Op: protocol.OpCompare, Body: q.Append(nil)}, nil)
	if err != nil {
		return nil, err
	}
	if reply.Code != protocol.ReplyOK {
		return nil, ReplyError(reply)
	}
	return protocol.ReadVerdicts(reply.Body, len(shards))
}

// ReplyFailure makes an error of a reply that is no answer.
func ReplyError(reply mux.Reply) error { return protocol.ErrorFromReply(reply.Code, reply.Body) }

// lentTime is how long it may take without a sign of life to bring a load to its
// owner.
const delegatedTimeout = 5 * time.Second

// ErrorReply returns the reply that carries an error.
func ErrorReply(err error) mux.Reply {
	return mux.Reply{Code: protocol.ReplyError, Body: protocol.AppendError(nil, err)}
}

// MakeRoom waits until a reply of so many bytes may be made. The bytes on their way are bounded, so
// that a peer that asks and does not read has no more than these. The peer is told that the answer
// takes its time.
func ReserveReply(ctx context.Context, req *mux.Request, size int, progress func(mux.Reply) bool) error {
	if size <= mux.SmallReply || req.TryReserve(size) {
		return nil
	}
	progress(mux.Reply{Code: protocol.ProgressWorking})
	if err := req.Reserve(ctx, size); err != nil {
		return fmt.Errorf("%w: there is no room for the answer: %w", protocol.ErrUnavailable, err)
	}
	return nil
}

// IsFinal reports whether err is a member's, or this node's, word on a request
// that will be the same when it is asked again.
func IsPermanent(err error) bool {
	var remote *mux.RemoteError
	if !errors.As(err, &remote) {
		return errors.Is(err, mux.ErrTooLarge)
	}
	switch remote.Code {
	case wire.CodeBusy, wire.CodeClosing, wire.CodeDeadline, wire.CodeCanceled:
		return false
	default:
		return true
	}
}

// FinalError makes an error for callers of one for which no other member is asked.
func PermanentError(m ring.Member, err error) error {
	if protocol.DefinitiveError(err) != nil {
		return err
	}
	if IsTooLarge(err) {
		return fmt.Errorf("%w: %s: %w", protocol.ErrTooLarge, m, err)
	}
	return fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m, err)
}

// IsTooLarge reports whether err says that a request or its reply can never be
// sent.
func IsTooLarge(err error) bool {
	var remote *mux.RemoteError
	return errors.Is(err, mux.ErrTooLarge) || errors.Is(err, ErrPageTooLarge) ||
		errors.As(err, &remote) && remote.Code == wire.CodeTooLarge
}

// IsBroken reports whether err says that a source failed to serve a request, or
// that its reply cannot be read: it is of no use to ask the same again at once.
func IsSourceFailure(err error) bool {
	var remote *mux.RemoteError
	return errors.Is(err, ErrMalformedPage) ||
		errors.As(err, &remote) && (remote.Code == wire.CodePanic || remote.Code == wire.CodeInternal || remote.Code == wire.CodeMalformed)
}

var (
	ErrMalformedPage = fmt.Errorf("%w: page of a sync is malformed", protocol.ErrUnavailable)
	ErrPageTooLarge  = fmt.Errorf("%w: page of a sync is too large", protocol.ErrUnavailable)
)

const MinBusyBackoff = 5 * time.Millisecond

// compareTimeout is for members that live and have much to do: the calls to one that is lost end with it.
const compareTimeout = 5 * time.Second
