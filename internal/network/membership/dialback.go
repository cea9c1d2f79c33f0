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

// A member with an address that leads elsewhere, or nowhere, would own keys that no other member
// can ask it for. So before a node joins the first member that it meets, each of the two looks
// whether the address that the other one announces leads back to it: the node connects there
// itself, and asks the member to do so. When one does not, they do not join: both say so, and
// each goes on by itself until the address is right. One member that reaches the node is enough;
// others reach it through that one.
//
// It does so again before it meets others after it has lost some:
//
//  1. A member's address refuses connections, and those that it made itself are whole. 2. The others
//     do not reach it, and take it out of their tables; nor do their answers reach it, so it takes
//     them for dead. 3. It asks them what they say of it, over connections of its own, and objects:
//     it is there. 4. They take it back, and do not reach it.

// errNotReached says that an announced address does not lead to the node that announces it.
var errBadAdvertise = errors.New("does not lead back (Config.Advertise)")

const maxConcurrentDialBacks = 16 // for others; more wait

// A dialBack is what a node does for others that want to know whether they are reached. The zero
// value is not ready.
type dialBack struct{ sem *semaphore.Weighted }

func newDialBack() dialBack { return dialBack{semaphore.NewWeighted(maxConcurrentDialBacks)} }

// proveReached finds out at the member that answers at addr whether this node and that one are
// reached where they say. It does so until one member says yes.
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
		return fmt.Errorf("%s, which the member there advertises, %w: %s", session.Peer.Addr, errBadAdvertise, problem)
	case reply.Code == protocol.ReplyError:
		r := wire.NewReader(reply.Body)
		return fmt.Errorf("%s, which this node advertises, %w: %s says: %w", ms.local.Addr, errBadAdvertise, session.Peer.Name, protocol.ReadError(&r))
	case reply.Code != protocol.ReplyOK:
		return peer.ReplyError(reply)
	}
	ms.addrVerified.Store(true)
	return nil
}

// checkOwnAddress returns an error if another node answers at the address that this
// one announces. Whether it is reached there by others only they can tell.
func (ms *Membership) checkOwnAddress(ctx context.Context) error {
	if ms.addrVerified.Load() || ms.gossip.Load() == nil {
		return nil
	}
	var refusal *mux.HandshakeError
	if err := ms.peers.Probe(ctx, ms.local.Incarnation, ms.local.Addr); errors.As(err, &refusal) && refusal.Code == mux.RefusedIncarnation {
		return protocol.Errorf("%s, which this node advertises, %w: %w", ms.local.Addr, errBadAdvertise, err)
	}
	return nil
}

// ServeDialBack connects to the address that a node announces. The request says what
// is wrong with this node's own, as the asker found it.
func (ms *Membership) ServeDialBack(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	problem, err := protocol.ReadText(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	if problem != "" {
		ms.local.Warn("a peer does not reach this node at the address that it announces: it is no part of the peer's cluster until that is right (Config.Advertise)",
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
