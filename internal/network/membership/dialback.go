package membership

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// A member that advertises a wrong address would own keys that no other member
// can request. So when a node first joins the cluster through a member, the two
// verify each other's advertised addresses. The node probes the member's
// address and asks the member to dial back. If either check fails, both nodes
// log the problem and stay separate until the address is corrected. One
// successful dial-back is enough, because the rest of the cluster can then use
// that member as a relay to reach the node.
//
// The check is not repeated. If the address of a member stops working later, its
// peers reach it by connection reversal; see package peer.

// errBadAdvertise means that dialing an advertised address did not reach the
// node that advertises it.
var errBadAdvertise = errors.New("is unreachable or belongs to another node (check Config.Advertise)")

// An ownAddressError means that this node's advertised address does not lead to it.
type ownAddressError struct{ error }

func (e ownAddressError) Unwrap() error { return e.error }

const maxConcurrentDialBacks = 16 // further dial-back requests wait

// dialBack limits the number of concurrent dial-backs that this node performs
// for peers. Use newDialBack to create one.
type dialBack struct{ sem *semaphore.Weighted }

func newDialBack() dialBack { return dialBack{semaphore.NewWeighted(maxConcurrentDialBacks)} }

// verifyAddresses checks that this node and the member at addr can reach each
// other at their advertised addresses. It does nothing once a check has
// succeeded or this node has joined a member.
func (ms *Membership) verifyAddresses(ctx context.Context, addr string) error {
	if ms.addrVerified.Load() {
		return nil
	}
	conn, session, err := ms.peers.DialCalls(ctx, mux.PurposeCalls, 0, addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	problem := ""
	if peer := session.Peer; peer.Addr != "" && peer.Addr != addr {
		if err := ms.peers.Probe(ctx, peer.Incarnation, peer.Addr); err != nil {
			problem = protocol.TruncateText(err.Error())
		}
	}
	reply, err := conn.Call(ctx, mux.Request{Op: protocol.OpDialBack, Body: protocol.EncodeText(problem)}, nil)
	switch {
	case err != nil:
		return err
	case problem != "":
		return fmt.Errorf("peer's address %s %w: %s",
			session.Peer.Addr, errBadAdvertise, problem)
	case reply.Code == protocol.ReplyError:
		r := wire.NewReader(reply.Body)
		return ownAddressError{fmt.Errorf("local address %s %w: %s reported: %w",
			ms.local.Addr, errBadAdvertise, session.Peer.Name, protocol.ReadError(&r))}
	case reply.Code != protocol.ReplyOK:
		return peer.ReplyError(reply)
	}
	ms.addrVerified.Store(true)
	return nil
}

// checkOwnAddress returns an error if a different node responds at this node's
// advertised address. Other failures are ignored, because only a peer can
// determine whether the address is reachable from outside.
func (ms *Membership) checkOwnAddress(ctx context.Context) error {
	if ms.addrVerified.Load() || ms.gossip.Load() == nil {
		return nil
	}
	err := ms.peers.Probe(ctx, ms.local.Incarnation, ms.local.Addr)
	if refusal, ok := errors.AsType[*mux.HandshakeError](err); ok && refusal.Code == mux.RefusedIncarnation {
		return ownAddressError{protocol.Errorf("local address %s %w: %w", ms.local.Addr, errBadAdvertise, err)}
	}
	return nil
}

// ServeDialBack handles an OpDialBack request by probing the sender's
// advertised address. If the request reports that the sender could not reach
// this node's advertised address, ServeDialBack logs that error and skips the
// probe.
func (ms *Membership) ServeDialBack(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	problem, err := protocol.ReadText(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	if problem != "" {
		ms.local.Warn("peer cannot reach this node's advertised address; not joining (Config.Advertise)",
			"peer", peer.MemberOf(from).String(), "err", problem)
		return mux.Reply{}
	}
	if err := peer.CheckDialable(from.Addr); err != nil {
		return peer.ErrorReply(err)
	}
	if err := ms.dialBack.sem.Acquire(ctx, 1); err != nil {
		return peer.ErrorReply(err)
	}
	defer ms.dialBack.sem.Release(1)
	if err := ms.peers.Probe(ctx, from.Incarnation, from.Addr); err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{}
}
