package read

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// entryReply carries an entry. Its value is not copied.
func (rd *Reader) entryReply(e *protocol.Entry) mux.Reply {
	return rd.entryReplyIn(make([]byte, 0, 64), e)
}

// entryReplyIn is entryReply with room for what comes before the value.
func (rd *Reader) entryReplyIn(head []byte, e *protocol.Entry) mux.Reply {
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	return mux.Reply{Code: protocol.ReplyEntry, Body: t.AppendEntryHead(head, e), Tail: e.Value}
}

func (rd *Reader) resultReply(r Result) mux.Reply {
	switch {
	case r.Err == errCacheClosed:
		return mux.Reply{Code: protocol.ReplyAbsent} // neither here nor there can it be loaded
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

// code is that of a reply with the entry.
func (r *Result) replyCode() uint8 {
	if r.Loaded {
		return protocol.ReplyLoaded
	}
	return protocol.ReplyEntry
}

func (rd *Reader) notOwnerReply(v *cluster.View, shard int) mux.Reply {
	// The members that will own it are named as well: some of the present owners may have left by
	// now.
	return mux.Reply{Code: protocol.ReplyNotOwner, Body: protocol.EncodeOwners(v.WriteReplicas(shard))}
}
