package peer

import (
	"context"
	"crypto/rand"
	"net"
	"regexp"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

// A member whose sidecar proxy has died, or whose listener is draining, cannot be
// dialed but can still dial. This node reaches such a member by connection reversal
// (RFC 5128, section 3.2):
//
//  1. This node sends a random token over a connection that the member has opened.
//  2. The member dials this node, and repeats the token in its upgrade request.
//  3. After the upgrade the two swap roles. This node performs the dialing side of
//     the handshake, which authenticates the member as usual.
//
// The rest of the pool treats a reversed connection like a dialed connection.

const (
	// reverseHeader is the header of the upgrade request that carries the token.
	reverseHeader = "Peercache-Reverse"
	// reverseAfter is how long a dial may hang before a reversal starts alongside it.
	// It is shorter than bulkReplyLimit.
	reverseAfter = 400 * time.Millisecond
	// maxReversals limits the concurrent reversals that one connection may request.
	maxReversals = 16
)

var validToken = regexp.MustCompile(`^[A-Z2-7]{1,64}$`)

// dialOrReverse returns an upgraded connection to the node at addr, which must have
// the given incarnation unless that is 0. If the dial and the reversal both fail, it
// returns the error of the dial.
func (p *Pool) dialOrReverse(ctx context.Context, incarnation uint64, addr string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	result := make(chan net.Conn, 1)
	reverse := func() {
		conn := p.Inbound.reverse(ctx, incarnation, addr)
		result <- conn
		if conn != nil {
			cancel()
		}
	}
	timer := time.AfterFunc(reverseAfter, reverse)
	// A dialer that ignores ctx must not hold up a reversed connection.
	dialed := p.awaitDial(ctx, func(ctx context.Context) (d dialResult) {
		d.conn, d.err = p.link.dialUpgraded(ctx, addr, "", p.Timeouts.Failure)
		return d
	})
	if dialed.err == nil {
		cancel()
	}
	if timer.Stop() {
		reverse()
	}
	if reversed := <-result; reversed != nil {
		if dialed.err == nil {
			abortConn(dialed.conn)
		}
		return reversed, nil
	}
	return dialed.conn, dialed.err
}

// reverse asks a peer to connect to this node, and returns the upgraded connection.
// It returns nil if the peer has no connection to this node or cannot open another.
func (in *Inbound) reverse(ctx context.Context, incarnation uint64, addr string) net.Conn {
	if ctx.Err() != nil {
		return nil
	}
	control := in.callsConnFrom(incarnation, addr)
	if control == nil {
		return nil
	}
	token := rand.Text()
	in.mu.Lock()
	in.reversals[token] = nil
	in.mu.Unlock()
	// The peer replies after the upgrade, so the connection has been recorded by then.
	reply, err := control.Call(ctx, mux.Request{Op: protocol.OpReverse, Body: []byte(token)}, nil)
	in.mu.Lock()
	conn := in.reversals[token]
	delete(in.reversals, token)
	in.mu.Unlock()
	if conn != nil && (err != nil || reply.Code != protocol.ReplyOK) {
		abortConn(conn)
		return nil
	}
	return conn
}

// callsConnFrom returns the most recently active calls connection from the node at
// addr, or nil. An incarnation of 0 matches any process.
func (in *Inbound) callsConnFrom(incarnation uint64, addr string) (conn *mux.Conn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for c := range in.conns {
		if c.conn == nil || c.isClosing() || c.purpose != mux.PurposeCalls {
			continue
		}
		isFromNode := c.peer.Addr == addr && (incarnation == 0 || c.peer.Incarnation == incarnation)
		if !isFromNode {
			continue
		}
		if conn == nil || c.conn.LastRead().After(conn.LastRead()) {
			conn = c.conn
		}
	}
	return conn
}

// acceptReversed passes conn to the reversal that has issued token, and confirms the
// upgrade. It closes conn if the token is unknown or has been used.
func (in *Inbound) acceptReversed(token string, conn net.Conn) {
	in.mu.Lock()
	previous, ok := in.reversals[token]
	if ok = ok && previous == nil; ok {
		in.reversals[token] = conn
	}
	in.mu.Unlock()
	if !ok || confirmUpgrade(conn) != nil {
		abortConn(conn)
	}
}

// serveReverse handles a request that arrives on a connection that this node has
// dialed to addr. It only ever dials that same address.
func (p *Pool) serveReverse(ctx context.Context, addr string, req mux.Request) mux.Reply {
	switch {
	case req.Op != protocol.OpReverse || p.Addr == "":
		return mux.Reply{Code: protocol.ReplyUnsupported}
	case !validToken.Match(req.Body):
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	d := p.guardDial(ctx, func(ctx context.Context) (d dialResult) {
		d.conn, d.err = p.link.dialUpgraded(ctx, addr, string(req.Body), p.Timeouts.Failure)
		return d
	})
	if d.err != nil {
		return ErrorReply(d.err)
	}
	admission := p.Inbound.admission.add(d.conn, AdmissionKey(addr), false)
	p.Inbound.startAccept(&inboundConn{raw: d.conn, remote: addr, admission: admission, reversed: true})
	return mux.Reply{}
}
