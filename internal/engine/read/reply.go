package read

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// entryReplyIn returns a reply with the given code that contains e and, unless
// it is zero, a grant. It appends the entry header to head, and references
// e.Value without copying it.
func (rd *Reader) entryReplyIn(head []byte, code uint8, e *protocol.Entry, grant protocol.Grant) mux.Reply {
	if grant.Subscription != 0 {
		head, code = append(grant.Append(head), code), protocol.ReplyLeased
	}
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	return mux.Reply{Code: code, Body: t.AppendEntryHead(head, e), Tail: e.Value}
}

// ownerReply is like resultReply, but also grants a lease if g requests one.
// from is the incarnation of the requester.
func (rd *Reader) ownerReply(from uint64, ns *store.Namespace, g *protocol.Get, r Result) mux.Reply {
	if r.Err == nil {
		r.grant = rd.grant(from, g.Lease, ns, g.Key, &r.Entry)
	}
	return rd.resultReply(r)
}

// resultReply returns the reply to an OpGet whose result is r.
func (rd *Reader) resultReply(r Result) mux.Reply {
	switch {
	case r.Err == errCacheClosed:
		// Neither this node nor the caller has a loader.
		return mux.Reply{Code: protocol.ReplyAbsent}
	case r.Err != nil:
		return peer.ErrorReply(r.Err)
	case r.hasNoEntry() && r.grant.Subscription != 0:
		return mux.Reply{Code: protocol.ReplyLeased, Body: append(r.grant.Append(nil), protocol.ReplyAbsent)}
	case r.hasNoEntry():
		return mux.Reply{Code: protocol.ReplyAbsent}
	default:
		return rd.entryReplyIn(make([]byte, 0, replyHeaderSize), r.replyCode(), &r.Entry, r.grant)
	}
}

// replyCode returns the code for a reply that contains r.Entry.
func (r *Result) replyCode() uint8 {
	if r.isLoaded() {
		return protocol.ReplyLoaded
	}
	return protocol.ReplyEntry
}

func (rd *Reader) notOwnerReply(v *cluster.View, shard int) mux.Reply {
	// Include the pending owners, because some of the current owners may have
	// left by now.
	return mux.Reply{Code: protocol.ReplyNotOwner, Body: protocol.EncodeOwners(v.WriteReplicas(shard))}
}
