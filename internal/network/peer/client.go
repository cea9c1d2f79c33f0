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

// GetResult is the contents of a member's store for one key.
type GetResult struct {
	Entry protocol.Entry
	Found bool // whether Entry is set; it may be a tombstone
	// Watermark is the member's GC watermark for the key. It is set only if the
	// member has no entry for the key.
	Watermark      version.Version
	ClearWatermark version.Version // watermark of the last Clear; set with Watermark
	TagSeq         uint64          // see wire.Fields.TagSeq
}

// CallGet sends the request g for a key of ns to m. It sets g.Cache. The mode of g must
// be GetLookup or GetBeforeLoad.
func (p *Pool) CallGet(
	ctx context.Context, m ring.Member, ns *store.Namespace, g protocol.Get, wait Wait,
) (result GetResult, err error) {
	ctx, end := p.Trace(ctx, tracing.Span{Op: "get", Cache: ns.Name, Peer: m.Name, Key: g.Key, Keys: 1})
	defer func() { end(err) }()
	g.Cache = ns.Name
	reply, err := p.Call(ctx, m, mux.Request{Op: protocol.OpGet, Body: g.Append(nil)}, wait)
	if err != nil {
		return GetResult{}, err
	}
	result, err = p.decodeGetResult(m.Incarnation, &reply)
	result.TagSeq = reply.Fields.TagSeq
	return result, err
}

// decodeGetResult decodes the reply to an OpGet request. from is the
// incarnation of the member that sent the reply.
func (p *Pool) decodeGetResult(from uint64, reply *mux.Reply) (GetResult, error) {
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
		r := wire.NewReader(reply.Body)
		t := protocol.NewEntryCodec(&p.Skew, from)
		g := GetResult{Entry: t.ReadEntry(&r), Found: true}
		return g, r.End()
	default:
		return GetResult{}, ReplyError(*reply)
	}
}

// CallLoadReport reports to the primary m on the loads that this node has claimed, or that m has
// delegated to it.
func (p *Pool) CallLoadReport(
	ctx context.Context, m ring.Member, report *protocol.LoadReport,
) (protocol.LoadReportReply, error) {
	reply, err := p.Call(ctx, m, p.loadReportRequest(report), Wait{Limit: p.Timeouts.Failover})
	return p.loadReportReply(m, reply, err)
}

// A ReportResponse waits for the reply to a report that has been started.
type ReportResponse func(context.Context) (protocol.LoadReportReply, error)

// TryLoadReport is the fast path of CallLoadReport; see [Pool.Try].
func (p *Pool) TryLoadReport(
	ctx context.Context, m ring.Member, report *protocol.LoadReport, timeout time.Duration,
) (protocol.LoadReportReply, ReportResponse) {
	reply, rest := p.Try(ctx, m, p.loadReportRequest(report), timeout)
	if rest == nil {
		if decoded, err := p.loadReportReply(m, reply, nil); err == nil {
			return decoded, nil
		}
		rest = Completed(reply, nil)
	}
	return protocol.LoadReportReply{}, func(ctx context.Context) (protocol.LoadReportReply, error) {
		reply, err := rest(ctx, Wait{Limit: p.Timeouts.Failover})
		return p.loadReportReply(m, reply, err)
	}
}

func (p *Pool) loadReportRequest(report *protocol.LoadReport) mux.Request {
	return mux.Request{Op: protocol.OpLoadReport, Body: report.Encode(new(protocol.NewEntryCodec(&p.Skew, 0)))}
}

func (p *Pool) loadReportReply(m ring.Member, reply mux.Reply, err error) (protocol.LoadReportReply, error) {
	switch {
	case err != nil:
		return protocol.LoadReportReply{}, err
	case reply.Code != protocol.ReplyOK:
		return protocol.LoadReportReply{}, ReplyError(reply)
	}
	return protocol.ReadLoadReportReply(reply.Body, new(protocol.NewEntryCodec(&p.Skew, m.Incarnation)))
}

// CallCompare sends m this node's version vectors for the given shards, and
// returns the result of m's comparison for each shard. If notify is true, m
// also fetches the entries that it is missing. tagSeq is the sequence number of
// m's tag table after the comparison.
func (p *Pool) CallCompare(
	ctx context.Context, m ring.Member, notify bool, shards []protocol.ShardVector, wait Wait,
) (verdicts []protocol.Verdict, tagSeq uint64, err error) {
	q := protocol.Compare{Rejoins: p.Rejoins.Load(), Notify: notify, Shards: shards}
	reply, err := p.Call(ctx, m, mux.Request{Op: protocol.OpCompare, Body: q.Append(nil)}, wait)
	if err != nil {
		return nil, 0, err
	}
	if reply.Code != protocol.ReplyOK {
		return nil, 0, ReplyError(reply)
	}
	verdicts, err = protocol.ReadVerdicts(reply.Body, len(shards))
	return verdicts, reply.Fields.TagSeq, err
}

// ReplyError converts an unsuccessful reply to an error.
func ReplyError(reply mux.Reply) error { return protocol.ErrorFromReply(reply.Code, reply.Body) }

// ErrorReply returns a reply that carries err.
func ErrorReply(err error) mux.Reply {
	return mux.Reply{Code: protocol.ReplyError, Body: protocol.AppendError(nil, err)}
}

// ReserveReply blocks until size bytes of the reply budget are reserved for the
// reply to req. The budget bounds the memory held for peers that send requests
// but do not read the replies. If ReserveReply has to wait, it first sends the
// peer a progress reply.
func ReserveReply(ctx context.Context, req *mux.Request, size int, progress func(mux.Reply) bool) error {
	if size <= mux.SmallReply || req.TryReserve(size) {
		return nil
	}
	progress(mux.Reply{Code: protocol.ProgressWorking})
	if err := req.Reserve(ctx, size); err != nil {
		return fmt.Errorf("%w: reply memory budget exhausted: %w", protocol.ErrUnavailable, err)
	}
	return nil
}

// IsPermanent reports whether err is a rejection, by the peer or by this node,
// that would recur if the request were retried.
func IsPermanent(err error) bool {
	remote, ok := errors.AsType[*mux.RemoteError](err)
	if !ok {
		return errors.Is(err, mux.ErrTooLarge)
	}
	switch remote.Code {
	case wire.CodeBusy, wire.CodeClosing, wire.CodeDeadline, wire.CodeCanceled:
		return false
	default:
		return true
	}
}

// PermanentError converts a permanent error from a request to m into the error
// that is returned to the application.
func PermanentError(m ring.Member, err error) error {
	if protocol.DefinitiveError(err) != nil {
		return err
	}
	if IsTooLarge(err) {
		return fmt.Errorf("%w: %s: %w", protocol.ErrTooLarge, m, err)
	}
	return fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m, err)
}

// IsTooLarge reports whether err means that a request or its reply is too large
// to send.
func IsTooLarge(err error) bool {
	remote, ok := errors.AsType[*mux.RemoteError](err)
	return errors.Is(err, mux.ErrTooLarge) || errors.Is(err, ErrPageTooLarge) ||
		(ok && remote.Code == wire.CodeTooLarge)
}

// IsSourceFailure reports whether err means that the source of a shard transfer
// failed to serve a request or sent a malformed reply. Retrying immediately
// will not help.
func IsSourceFailure(err error) bool {
	remote, ok := errors.AsType[*mux.RemoteError](err)
	return errors.Is(err, ErrMalformedPage) ||
		(ok && (remote.Code == wire.CodePanic ||
			remote.Code == wire.CodeInternal ||
			remote.Code == wire.CodeMalformed))
}

// Errors for unusable pages in a shard transfer.
var (
	ErrMalformedPage = fmt.Errorf("%w: malformed shard transfer page", protocol.ErrUnavailable)
	ErrPageTooLarge  = fmt.Errorf("%w: shard transfer page too large", protocol.ErrUnavailable)
)

// MinBusyBackoff is the initial delay before retrying a request that a busy
// member rejected.
const MinBusyBackoff = 5 * time.Millisecond
