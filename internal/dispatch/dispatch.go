// Package dispatch brings each request of a peer to what answers it.
package dispatch

import (
	"context"

	"github.com/peercache/peercache/internal/limits"
	"github.com/peercache/peercache/internal/local"
	"github.com/peercache/peercache/internal/membership"
	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/read"
	"github.com/peercache/peercache/internal/repair"
	"github.com/peercache/peercache/internal/strong"
	"github.com/peercache/peercache/internal/survey"
	"github.com/peercache/peercache/internal/write"
)

// A Dispatcher has what answers requests. Its methods may be called concurrently.
type Dispatcher struct {
	Local      *local.Member
	Peers      *peer.Pool
	Membership *membership.Membership
	Shards     *repair.Shards
	Reader     *read.Reader
	Writer     *write.Writer
	Limits     *limits.Limits
	Survey     *survey.Survey
	Linear     *strong.Caches
}

// Serve answers a peer's request.
func (d *Dispatcher) Serve(ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	d.Local.HLC.ObserveReading(req.Fields.Clock)
	d.Membership.CompareTables(from, req.Fields.Digest)
	ctx = d.Local.UnderPeersSpan(peer.UnderPeersLoad(ctx, req.Fields.Chain), req.Fields.Trace)
	d.Peers.Inbound.Serving.Add(1)
	defer d.Peers.Inbound.Serving.Add(-1)
	if req.Op == protocol.OpWrite || req.Op == protocol.OpClear {
		if err := d.Membership.RefuseSole(); err != nil {
			return peer.ErrorReply(err)
		}
	}
	var reply mux.Reply
	switch req.Op {
	case protocol.OpView:
		reply = d.Membership.ServeView(ctx, req)
	case protocol.OpPing:
		reply = d.servePing()
	case protocol.OpGet:
		reply = d.Reader.ServeGet(ctx, from.Incarnation, req, progress)
	case protocol.OpLent:
		reply = d.Reader.ServeLent(req)
	case protocol.OpGetMany:
		reply = d.Reader.ServeGetMany(ctx, req, progress)
	case protocol.OpScan:
		reply = d.Reader.ServeScan(ctx, req, progress)
	case protocol.OpWrite:
		reply = d.Writer.ServeWrite(ctx, req, progress)
	case protocol.OpApply:
		reply = d.Writer.ServeApply(ctx, from, req)
	case protocol.OpPrepare:
		reply = d.Writer.ServePrepare(ctx, from, req)
	case protocol.OpClear:
		reply = d.Writer.ServeClear(ctx, req)
	case protocol.OpFloor:
		reply = d.Writer.ServeFloor(ctx, from, req)
	case protocol.OpSettled:
		reply = d.Shards.ServeSettled(ctx, from)
	case protocol.OpSync:
		reply = d.Shards.ServeSync(ctx, from, req, progress)
	case protocol.OpCompare:
		reply = d.Shards.ServeCompare(from, req)
	case protocol.OpHot:
		reply = d.Shards.Heat.Serve(req)
	case protocol.OpRenewals:
		reply = d.Shards.ServeRenewals(from, req)
	case protocol.OpEvicted:
		reply = d.Shards.ServeEvicted(req)
	case protocol.OpForward:
		return d.Peers.ServeForward(ctx, from, req, progress) // signed by the member that the request is for
	case protocol.OpPacket:
		reply = d.Membership.ServePacket(from, req)
	case protocol.OpLimits:
		reply = d.Limits.Serve(from, req)
	case protocol.OpRenew:
		reply = d.Writer.ServeRenew(req)
	case protocol.OpDialBack:
		reply = d.Membership.ServeDialBack(ctx, from, req)
	case protocol.OpReport:
		reply = d.Survey.Serve(ctx, req, progress)
	case protocol.OpCopy:
		reply = d.Shards.ServeCopy(ctx, req, progress)
	case protocol.OpRestore:
		reply = d.Shards.ServeRestore(req)
	case protocol.OpAbort:
		reply = d.Writer.ServeAbort(ctx, req)
	case protocol.OpAttempts:
		reply = d.Writer.ServeAttempts(ctx, req)
	case protocol.OpLease, protocol.OpAgree, protocol.OpEpoch, protocol.OpFind, protocol.OpChange, protocol.OpHold, protocol.OpKnown, protocol.OpWant, protocol.OpList, protocol.OpLinear, protocol.OpGiveUp, protocol.OpArchive, protocol.OpConsistency:
		reply = d.Linear.Serve(ctx, from, req)
	default:
		return mux.Reply{Code: protocol.ReplyUnsupported}
	}
	d.Peers.Inbound.Sign(&reply)
	return reply
}

// servePing answers that this node lives, and which tables it sees.
func (d *Dispatcher) servePing() (reply mux.Reply) {
	reply.Fields.Digest = d.Local.View.Load().Digest
	return reply
}

// ServeFast answers what takes no waiting, on the goroutine that reads the
// connection. What it does not answer is for Serve.
func (d *Dispatcher) ServeFast(from *mux.Identity, req *mux.Request) (reply mux.Reply, ok bool) {
	d.Local.HLC.ObserveReading(req.Fields.Clock) // first: a write comes after all that its sender has seen
	switch req.Op {
	case protocol.OpGet:
		reply, ok = d.Reader.GetFast(req)
	case protocol.OpPing:
		reply, ok = d.servePing(), true
	case protocol.OpApply:
		reply, ok = d.Writer.ApplyFast(from, req)
	case protocol.OpFind, protocol.OpHold, protocol.OpKnown:
		reply, ok = d.Linear.ServeFast(req)
	}
	if ok {
		d.Peers.Inbound.Sign(&reply)
	}
	return reply, ok
}
