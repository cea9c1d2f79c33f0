package peer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
)

// callVia sends a request to r through the given relay. Its errors never
// satisfy IsGone, because a relay's failure does not prove that r has exited.
func (p *Pool) callVia(
	ctx context.Context,
	via ring.Member,
	f protocol.Forward,
	r *Peer,
	body []byte,
	onProgress func(mux.Reply),
) (mux.Reply, error) {
	relay, err := p.get(via.Incarnation, via.Addr)
	if err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	f.To = r.Incarnation
	req := mux.Request{Op: protocol.OpForward, Body: f.Append(make([]byte, 0, 128+len(body)))}
	req.Fields.Extensions = f.Extensions
	if len(body) <= mux.MaxFrameBody/2 {
		req.Body = append(req.Body, body...)
	} else {
		req.Tail = body
	}
	// Use the bulk connection so that relayed traffic does not delay calls to
	// the relay itself.
	link := &relay.Bulk
	if f.Op == protocol.OpPing || f.Op == protocol.OpPacket {
		link = &relay.Calls
	} else if isGroupOp(f.Op) && relay.group.connectAsync() {
		link = &relay.group
	} else if !hasBulkResponse(f.Op) && !IsBulk(len(body)) && !relay.Bulk.connectAsync() {
		link = &relay.Calls // A small request does not wait for the dial.
	}
	conn, err := link.get(ctx)
	if err != nil {
		//nolint:errorlint // the relay's error must not be mistaken for the destination's
		return mux.Reply{}, &mux.CallError{Err: fmt.Errorf("%w: %s: %v", errRelayFailed, via, err)}
	}
	p.SetRequestFields(ctx, &req)
	reply, err := conn.Call(ctx, req, onProgress)
	var remote *mux.RemoteError
	switch {
	case errors.As(err, &remote): // the error is from the relay, not from r
		return mux.Reply{}, &mux.CallError{
			Sent: !remote.Refused(),
			Err:  fmt.Errorf("%w: %s: %v", errRelayFailed, via, err), //nolint:errorlint // hides the relay's error
		}
	case err != nil:
		return reply, err
	}
	switch {
	case reply.Code == protocol.ReplyUnreachable:
		return mux.Reply{}, readUnreached(via, &reply)
	case reply.Code == protocol.ReplyUnsupported ||
		reply.Code == protocol.ReplyMalformed ||
		f.Op == protocol.OpPing && reply.Code != protocol.ReplyOK:
		return mux.Reply{}, &mux.CallError{
			Err: fmt.Errorf("%w: %s: %s", errRelayFailed, via, protocol.ReplyText(reply.Code)),
		}
	}
	p.observeClock(r, reply.Fields.Clock) // The reply is the destination's.
	r.route.heard.Store(int64(p.Clock.Elapsed()))
	return reply, nil
}

// newForward returns the forwarding header for a request from this node.
func (p *Pool) newForward(req *mux.Request) protocol.Forward {
	return protocol.Forward{
		From: p.Self(), Op: req.Op, Digest: p.View.Load().Digest, Clock: p.HLC.Read(),
		Extensions: req.Fields.Extensions,
	}
}

// callRelayed sends req to r through its relay. ok is false if r has no relay
// or the request could not be sent through it, in which case the caller should
// use the direct link.
func (p *Pool) callRelayed(
	ctx context.Context, r *Peer, req *mux.Request, onProgress func(mux.Reply),
) (reply mux.Reply, ok bool, err error) {
	via := r.route.via.Load()
	if via == nil {
		return mux.Reply{}, false, nil
	}
	reply, err = p.callVia(ctx, *via, p.newForward(req), r, fullBody(req), onProgress)
	var call *mux.CallError
	if errors.As(err, &call) && ctx.Err() == nil {
		r.route.dropRelay(via)
		if !call.Sent {
			return mux.Reply{}, false, nil
		}
	}
	return reply, true, err
}

// ServeForward handles an OpForward request. It serves the wrapped request if
// this node is the destination, and relays it otherwise.
func (p *Pool) ServeForward(
	ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	f, body, err := protocol.ReadForward(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	f.Extensions = req.Fields.Extensions
	inner := req // the copy shares req's reply reservation
	inner.Op, inner.Body = f.Op, body
	inner.Fields.Digest, inner.Fields.Clock = f.Digest, f.Clock
	if f.To == p.Incarnation {
		if m, ok := p.View.Load().Find(f.From.Incarnation); ok {
			// The sender could not reach this node directly, so the reverse
			// direction is probably down as well.
			p.CheckLink(m.Member)
		}
		origin := mux.Identity{Incarnation: f.From.Incarnation, Name: f.From.Name, Addr: f.From.Addr}
		return p.Inbound.Hooks.Serve(ctx, origin, inner, progress)
	}
	if len(f.Via) == 0 {
		f.From = ring.Member{Incarnation: from.Incarnation, Name: from.Name, Addr: from.Addr}
	}
	m, ok := p.View.Load().Find(f.To)
	if !ok {
		return unreachedReply(&mux.CallError{Err: fmt.Errorf("unknown member %016x", f.To)})
	}
	reply, err := p.forward(ctx, m.Member, f, body, func(r mux.Reply) { progress(r) })
	if err == nil && !req.TryReserve(len(reply.Body)) {
		err = &mux.RemoteError{Code: wire.CodeBusy, Text: "reply memory budget exhausted"}
	}
	if err != nil {
		return unreachedReply(err)
	}
	return reply
}

// forward relays another node's request to m. It uses the direct link if it
// can, and otherwise another relay that the request has not passed through yet.
func (p *Pool) forward(
	ctx context.Context, m ring.Member, f protocol.Forward, body []byte, onProgress func(mux.Reply),
) (mux.Reply, error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	r.Limiter.forceAcquire()
	p.limiter.forceAcquire()
	defer p.Release(r)
	f.To, f.Via = m.Incarnation, append(f.Via, p.Incarnation)
	via := r.route.via.Load()
	if via == nil {
		reply, err := p.forwardDirect(ctx, m, r, f, body, onProgress)
		if via = r.route.via.Load(); err == nil || via == nil || f.Op != protocol.OpPing {
			return reply, err
		}
	}
	if len(f.Via) >= protocol.MaxForwards ||
		via.Incarnation == f.From.Incarnation ||
		slices.Contains(f.Via, via.Incarnation) {
		return mux.Reply{}, &mux.CallError{
			Err: fmt.Errorf("%w: route from %s via %s loops or has too many hops",
				errRelayFailed, p.Self(), via),
		}
	}
	reply, err := p.callVia(ctx, *via, f, r, body, onProgress)
	var call *mux.CallError
	if errors.As(err, &call) && ctx.Err() == nil {
		r.route.dropRelay(via)
	}
	return reply, err
}

// forwardDirect relays another node's request over the direct link to m.
//
// Pings get special treatment, because other nodes use forwarded pings to
// search for relays. A ping starts a check of the link immediately, so that it
// can continue through a second relay if the link is down.
func (p *Pool) forwardDirect(
	ctx context.Context,
	m ring.Member,
	r *Peer,
	f protocol.Forward,
	body []byte,
	onProgress func(mux.Reply),
) (mux.Reply, error) {
	req := mux.Request{Op: protocol.OpForward, Body: append(f.Append(make([]byte, 0, 128+len(body))), body...)}
	req.Fields.Extensions = f.Extensions
	link, timeout := r.connectorFor(&req), p.Timeouts.SilenceTimeout
	switch {
	case f.Op == protocol.OpPing:
		timeout = directPingGrace
		p.CheckLink(m)
	case IsBulk(len(body)):
		timeout = bulkLinkTimeout
	case isGroupOp(f.Op) && r.group.connectAsync():
		link = &r.group
	}
	defer p.watchLinkAfter(m, timeout, 0)()
	start := time.Now()
	reply, err := p.callWithConnector(ctx, r, link, req, onProgress)
	if f.Op == protocol.OpPing && IsGone(err) && !r.Calls.refusedSince(ctx, start) {
		reply, err = p.callWithConnector(ctx, r, link, req, onProgress)
	}
	switch {
	case IsGone(err) && p.Inbound.hasConnFrom(ctx, m.Incarnation):
		err = &mux.CallError{Err: ErrRefusedButAlive}
	case err != nil && ctx.Err() != nil:
		p.CheckLink(m) // m did not respond in time
	}
	return reply, err
}
