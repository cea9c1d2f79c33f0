package read

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// This file sends reports on claimed loads (claim.go), delegated loads (delegate.go) and reloads
// (reload.go) to the primary. The primary's side is in servereport.go and load/report.go.

// maxReportBytes limits the size of a report that has more than one result.
const maxReportBytes = 256 << 10

// deliverAll is like deliver, but splits a large report.
func (rd *Reader) deliverAll(
	ctx context.Context, owner ring.Member, all protocol.LoadReport,
) (fills []protocol.ClaimedFill) {
	report := protocol.LoadReport{Cache: all.Cache, Overdue: all.Overdue, Dropped: all.Dropped}
	size := 0
	for _, r := range all.Results {
		more := len(r.Key) + len(r.Loaded.Value) + (&Result{Err: r.Loaded.Err}).encodedSize()
		more += len(r.Loaded.Inputs.Tags) * protocol.TagRowBytes
		size += more
		if size > maxReportBytes && len(report.Results) > 0 {
			fills = append(fills, rd.deliver(ctx, owner, &report)...)
			report = protocol.LoadReport{Cache: all.Cache}
			size = more
		}
		report.Results = append(report.Results, r)
	}
	return append(fills, rd.deliver(ctx, owner, &report)...)
}

// report makes one attempt to send a report to owner, which may be this node.
func (rd *Reader) report(
	ctx context.Context, owner ring.Member, report *protocol.LoadReport,
) (protocol.LoadReportReply, error) {
	if owner.Incarnation != rd.local.Incarnation {
		return rd.peers.CallLoadReport(ctx, owner, report)
	}
	ns, err := rd.store.Namespace(report.Cache)
	if err != nil {
		return protocol.LoadReportReply{}, err
	}
	return rd.loader.HandleReport(ns, owner.Incarnation, report), nil
}

// tryReport is like report, but waits for at most timeout. If it has no reply by then, it
// returns a function that the caller must call.
func (rd *Reader) tryReport(
	ns *store.Namespace, owner ring.Member, report *protocol.LoadReport, timeout time.Duration,
) (reply protocol.LoadReportReply, rest peer.ReportResponse) {
	if owner.Incarnation != rd.local.Incarnation {
		return rd.peers.TryLoadReport(rd.local.Ctx, owner, report, timeout)
	}
	if !rd.loader.IsQuickReport(ns, report) {
		return reply, func(ctx context.Context) (protocol.LoadReportReply, error) {
			return rd.report(ctx, owner, report)
		}
	}
	stored := rd.loader.StoreReport(ns, owner.Incarnation, report)
	if stored.MustWait() {
		return reply, func(context.Context) (protocol.LoadReportReply, error) { return stored.Finish(), nil }
	}
	return stored.Finish(), nil
}

// deliver sends a report to the primary. It retries on connection errors, because
// all requests for the keys are waiting for the results.
func (rd *Reader) deliver(
	ctx context.Context, owner ring.Member, report *protocol.LoadReport,
) []protocol.ClaimedFill {
	for {
		reply, err := rd.report(ctx, owner, report)
		_, isMember := rd.local.View.Load().Find(owner.Incarnation)
		switch {
		case err == nil:
			rd.recordTooLarge(report.Cache, reply.TooLarge...)
			return reply.Fills
		case peer.IsTooLarge(err) && len(report.Results) == 1 && report.Results[0].Loaded.Err == nil:
			// The value is too large to send, so send an error instead.
			loaded := &report.Results[0].Loaded
			err = fmt.Errorf("%w of %d bytes: %w", protocol.ErrUnsendable, len(loaded.Value), err)
			rd.recordTooLarge(report.Cache, err)
			*loaded = rd.unsendable(err)
		case !isTransient(err) || ctx.Err() != nil || !isMember:
			rd.local.Log.Debug("failed to send loader result to the key's primary", "peer", owner.String(), "err", err)
			return nil
		default:
			task.Sleep(ctx, peer.DialBackoff)
		}
	}
}

// unsendable returns the result that is reported in place of a value that is too large.
func (rd *Reader) unsendable(err error) protocol.Loaded {
	return protocol.Loaded{Withheld: true, Err: &protocol.LoadError{Member: rd.local.Name, Err: err}}
}

// isTransient reports whether err is the failure of a call that may succeed if it is
// repeated.
func isTransient(err error) bool {
	_, isCallError := errors.AsType[*mux.CallError](err)
	return isCallError && !peer.IsPermanent(err) && !peer.IsGone(err)
}

// recordTooLarge counts values that this process has loaded for another member. That
// member may not have the cache open, and would then not report the count.
func (rd *Reader) recordTooLarge(cache string, errs ...error) {
	for _, err := range errs {
		if ns := rd.store.LookupNamespace([]byte(cache)); ns != nil {
			rd.loader.RecordTooLarge(ns, err)
		}
	}
}
