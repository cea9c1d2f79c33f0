package read

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// entryReply returns a reply that contains e. The reply references e.Value
// without copying it.
func (rd *Reader) entryReply(e *protocol.Entry) mux.Reply {
	return rd.entryReplyIn(make([]byte, 0, 64), e)
}

// entryReplyIn is like entryReply, but appends the entry header to head instead
// of allocating a buffer.
func (rd *Reader) entryReplyIn(head []byte, e *protocol.Entry) mux.Reply {
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	return mux.Reply{Code: protocol.ReplyEntry, Body: t.AppendEntryHead(head, e), Tail: e.Value}
}

func (rd *Reader) resultReply(r Result) mux.Reply {
	switch {
	case r.Err == errCacheClosed:
		// Neither this node nor the caller has a loader.
		return mux.Reply{Code: protocol.ReplyAbsent}
	case r.Err != nil:
		return peer.ErrorReply(r.Err)
	case r.hasNoEntry():
		return mux.Reply{Code: protocol.ReplyAbsent}
	default:
		reply := rd.entryReply(&r.Entry)
		reply.Code = r.replyCode()
		return reply
	}
}

// replyCode returns the code for a reply that contains r.Entry.
func (r *Result) replyCode() uint8 {
	if r.Loaded {
		return protocol.ReplyLoaded
	}
	return protocol.ReplyEntry
}

func (rd *Reader) notOwnerReply(v *cluster.View, shard int) mux.Reply {
	// Include the pending owners, because some of the current owners may have
	// left by now.
	return mux.Reply{Code: protocol.ReplyNotOwner, Body: protocol.EncodeOwners(v.WriteReplicas(shard))}
}
