package read

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// An inboundReport is a peer's report on the loads that it has claimed, or that this node
// has delegated to it.
type inboundReport struct {
	rd     *Reader
	from   uint64 // incarnation of the peer
	ns     *store.Namespace
	report protocol.LoadReport

	deferred mux.Deferred

	mu       sync.Mutex // held by LoadReportFast until Resume may run
	stored   load.StoredReport
	reply    mux.Reply
	finished bool // whether reply is set
}

// ServeLoadReport handles a peer's OpLoadReport. from is the peer's incarnation.
func (rd *Reader) ServeLoadReport(from uint64, req mux.Request) mux.Reply {
	in, rejection := rd.readReport(from, &req)
	if in == nil {
		return rejection
	}
	in.store()
	in.finish()
	return in.reply
}

// LoadReportFast is the non-blocking fast path of ServeLoadReport. It returns true if it has
// deferred the request. Otherwise it has had no effect.
func (rd *Reader) LoadReportFast(from uint64, req *mux.Request) bool {
	if len(req.Body) > load.MaxQuickReport {
		return false
	}
	in, _ := rd.readReport(from, req)
	if in == nil || !rd.loader.IsQuickReport(in.ns, &in.report) {
		return false
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	// Only after the value has been stored is it known whether the reply has to wait.
	if !req.Defer(&in.deferred, peer.InlineTimeout, in) {
		return false
	}
	in.store()
	if in.stored.MustWait() {
		in.deferred.Resume()
		return true
	}
	in.finish()
	in.deferred.Reply(&in.reply)
	return true
}

// Resume implements [mux.Resumer].
func (in *inboundReport) Resume(context.Context, func(mux.Reply) bool) mux.Reply {
	in.mu.Lock()
	finished := in.finished
	in.mu.Unlock()
	if !finished {
		in.finish()
	}
	return in.reply
}

// readReport decodes req. If it returns nil, rejection is the reply.
func (rd *Reader) readReport(from uint64, req *mux.Request) (_ *inboundReport, rejection mux.Reply) {
	report, err := protocol.ReadLoadReport(req.Body, new(protocol.NewEntryCodec(&rd.local.Skew, from)))
	if err != nil {
		return nil, mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.Namespace(report.Cache)
	if err != nil {
		return nil, peer.ErrorReply(err)
	}
	return &inboundReport{rd: rd, from: from, ns: ns, report: report}, mux.Reply{}
}

func (in *inboundReport) store() {
	for i := range in.report.Results {
		// Copy the value, because the requests waiting for this load read the value
		// after the request buffer has been released.
		loaded := &in.report.Results[i].Loaded
		loaded.Value = bytes.Clone(loaded.Value)
	}
	in.stored = in.rd.loader.StoreReport(in.ns, in.from, &in.report)
}

// finish ends the loads, grants the requested leases, and sets in.reply.
func (in *inboundReport) finish() {
	rd := in.rd
	reply := in.stored.Finish()
	for _, r := range in.report.Results {
		if r.Lease == protocol.NoLease {
			continue
		}
		i := slices.IndexFunc(reply.Fills, func(fill protocol.ClaimedFill) bool { return fill.LoadID == r.LoadID })
		if i >= 0 && rd.isCached(&Result{Entry: reply.Fills[i].Entry}) {
			reply.Fills[i].Grant = rd.grant(in.from, r.Lease, in.ns, r.Key, &reply.Fills[i].Entry)
		}
	}
	in.reply.Body = reply.Encode(new(protocol.NewEntryCodec(&rd.local.Skew, 0)))
	rd.peers.Inbound.SetReplyFields(&in.reply)
	in.finished = true
}
