package peercache

import (
	"context"
	"net/http"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// Peers connect over HTTP and upgrade the connection to a multiplexed protocol; see
// packages internal/network/peer and internal/network/mux. This file accepts their
// connections and routes each request to its handler.

var _ gossip.Link = (*peer.Pool)(nil)

// ServeHTTP takes over the connections of peers. A caller that runs the HTTP
// server mounts the node at [Config].Path:
//
//	http.Handle("/_peercache/", node)
//
// Requests for anything else below Path get status 404. The connections that
// it takes over are no longer the server's: they end with the node.
func (n *Node) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case r.URL.Path != n.cfg.Path+peer.ConnectPath:
		http.Error(w, "peercache: peers connect at "+n.cfg.Path+peer.ConnectPath, http.StatusNotFound)
		return
	case n.cfg.Client || n.cfg.alone():
		http.Error(w, "peercache: this node is not reached by others", http.StatusNotFound)
		return
	}
	n.peers.Inbound.Upgrade(w, r, n.web != nil && r.Context().Value(http.ServerContextKey) == n.web)
}

// serve answers a request of a peer. It runs on a goroutine of its own.
func (n *Node) serve(ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	n.local.HLC.ObserveReading(req.Fields.Clock)
	n.membership.CompareDigest(from, req.Fields.Digest)
	ctx = n.local.ExtractTrace(peer.WithRemoteChain(ctx, req.Fields.Chain), req.Fields.Trace)
	n.peers.Inbound.Serving.Add(1)
	defer n.peers.Inbound.Serving.Add(-1)
	if req.Op == protocol.OpWrite || req.Op == protocol.OpClear {
		if err := n.membership.CheckWritable(); err != nil {
			return peer.ErrorReply(err)
		}
	}
	var reply mux.Reply
	switch req.Op {
	case protocol.OpView:
		reply = n.membership.ServeView(ctx, req)
	case protocol.OpPing:
		reply = n.servePing()
	case protocol.OpGet:
		reply = n.reader.ServeGet(ctx, from.Incarnation, req, progress)
	case protocol.OpDelegatedResult:
		reply = n.reader.ServeDelegated(req)
	case protocol.OpGetMany:
		reply = n.reader.ServeGetMany(ctx, req, progress)
	case protocol.OpScan:
		reply = n.reader.ServeScan(ctx, req, progress)
	case protocol.OpWrite:
		reply = n.writer.ServeWrite(ctx, req, progress)
	case protocol.OpApply:
		reply = n.writer.ServeApply(ctx, from, req)
	case protocol.OpPrepare:
		reply = n.writer.ServePrepare(ctx, from, req)
	case protocol.OpClear:
		reply = n.writer.ServeClear(ctx, req)
	case protocol.OpWatermark:
		reply = n.writer.ServeWatermark(ctx, from, req)
	case protocol.OpAwaitHandoff:
		reply = n.shards.ServeAwaitHandoff(ctx, from)
	case protocol.OpSync:
		reply = n.shards.ServeSync(ctx, from, req, progress)
	case protocol.OpCompare:
		reply = n.shards.ServeCompare(from, req)
	case protocol.OpHotKeys:
		reply = n.shards.Accesses.Serve(req)
	case protocol.OpRenewals:
		reply = n.shards.ServeRenewals(from, req)
	case protocol.OpEvicted:
		reply = n.shards.ServeEvicted(req)
	case protocol.OpForward:
		return n.peers.ServeForward(ctx, from, req, progress) // signed by the member that the request is for
	case protocol.OpPacket:
		reply = n.membership.ServePacket(from, req)
	case protocol.OpLimits:
		reply = n.limits.Serve(from, req)
	case protocol.OpExtendDeadline:
		reply = n.writer.ServeExtendDeadline(req)
	case protocol.OpDialBack:
		reply = n.membership.ServeDialBack(ctx, from, req)
	case protocol.OpReport:
		reply = n.survey.Serve(ctx, req, progress)
	case protocol.OpSnapshot:
		reply = n.shards.ServeCopy(ctx, req, progress)
	case protocol.OpRestore:
		reply = n.shards.ServeRestore(req)
	case protocol.OpAbort:
		reply = n.writer.ServeAbort(ctx, req)
	case protocol.OpAttempts:
		reply = n.writer.ServeAttempts(ctx, req)
	case protocol.OpLease, protocol.OpRaft, protocol.OpEpoch, protocol.OpLinearGet, protocol.OpLinearWrite, protocol.OpReplicate, protocol.OpCommit, protocol.OpLinearSync, protocol.OpLinearScan, protocol.OpLinearCaches, protocol.OpDeclareDead, protocol.OpLinearSnapshot, protocol.OpConsistency:
		reply = n.linear.Serve(ctx, from, req)
	default:
		return mux.Reply{Code: protocol.ReplyUnsupported}
	}
	n.peers.Inbound.SetReplyFields(&reply)
	return reply
}

// serveFast answers a request on the goroutine that reads the connection, if that
// is possible without blocking. Otherwise it declines, and serve gets the request.
func (n *Node) serveFast(from *mux.Identity, req *mux.Request) (reply mux.Reply, ok bool) {
	n.local.HLC.ObserveReading(req.Fields.Clock) // first: a write comes after all that its sender has seen
	switch req.Op {
	case protocol.OpGet:
		reply, ok = n.reader.GetFast(req)
	case protocol.OpPing:
		reply, ok = n.servePing(), true
	case protocol.OpApply:
		reply, ok = n.writer.ApplyFast(from, req)
	case protocol.OpLinearGet, protocol.OpReplicate, protocol.OpCommit:
		reply, ok = n.linear.ServeFast(req)
	}
	if ok {
		n.peers.Inbound.SetReplyFields(&reply)
	}
	return reply, ok
}

// servePing replies with the digest of this node's routing tables.
func (n *Node) servePing() (reply mux.Reply) {
	reply.Fields.Digest = n.local.View.Load().Digest
	return reply
}

// PeerStats is what a node knows of another member.
type PeerStats struct {
	Member
	Connected      bool          // there is a connection for calls to it
	Via            string        // the member that requests to it go through while the link to it is cut; empty: they go directly
	Err            error         // why the last attempt to connect failed; nil: it did not
	LastHeard      time.Time     // when anything last came from it over the present connections, its own included; zero: there are none
	ClockOffset    time.Duration // how far its wall clock is ahead of this node's; 0 also when not known
	BytesIn        int64         // over the present connections made by this node
	BytesOut       int64         // the same
	DroppedPackets int64         // heartbeats that were dropped because the connection was full

	Requests          int           // to it, under way or waiting for room
	Latency           time.Duration // smoothed time of a request to it that needs no load; 0: not measured
	HedgeDelay        time.Duration // how long a read may take before another owner is asked as well
	Load              int           // requests of all members that it was working on when it last answered
	Unresponsive      bool          // it has requests and sends nothing: reads go to others meanwhile, or also
	UnresponsiveCount int64         // how often that was so
	Answers           int64         // requests to it that it answered
	Failures          int64         // those that it did not, but for those that their caller gave up
	Time              Histogram     // of requests to it that need no load
}

// UnmarshalJSON reads what [encoding/json] made. An error comes back as its text.
func (p *PeerStats) UnmarshalJSON(data []byte) error {
	type plain PeerStats
	return protocol.UnmarshalTextErrors(data, (*plain)(p), &p.Err)
}

func newPeerStats(m ring.Member, l peer.Stats) PeerStats {
	return PeerStats{
		Member: newMember(m), Connected: l.Connected, Via: l.Via, Err: protocol.AsTextError(l.Err), LastHeard: l.LastHeard, ClockOffset: l.ClockOffset,
		BytesIn: l.BytesIn, BytesOut: l.BytesOut, DroppedPackets: l.DroppedPackets,
		Requests: l.Requests, Latency: l.Latency, HedgeDelay: l.HedgeDelay, Load: l.Load, Unresponsive: l.Unresponsive, UnresponsiveCount: l.UnresponsiveCount,
		Answers: l.Answers, Failures: l.Failures, Time: l.Time,
	}
}
