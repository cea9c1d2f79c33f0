package read

import (
	"errors"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// This file encodes and decodes the answer of an owner for one key.

// entryReplyIn returns a reply with the given code that contains e and, unless
// it is zero, a grant. It appends the entry header to head, and references
// e.Value without copying it.
func (rd *Reader) entryReplyIn(head []byte, code uint8, e *protocol.Entry, grant protocol.Grant) mux.Reply {
	if grant.Subscription != 0 {
		head = append(grant.Append(head), code)
		code = protocol.ReplyLeased
	}
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	return mux.Reply{Code: code, Body: t.AppendEntryHead(head, e), Tail: e.Value}
}

// ownerReply is like resultReply, but also grants a lease if g requests one.
// from is the incarnation of the requester.
func (rd *Reader) ownerReply(from uint64, ns *store.Namespace, g *protocol.Get, r Result) mux.Reply {
	if r.isConclusive() {
		r.grant = rd.grant(from, g.Lease, ns, g.Key, &r.Entry)
	}
	return rd.resultReply(r)
}

// lacksEncoding reports whether r has a loaded value that was too large to be encoded.
func (r *Result) lacksEncoding() bool { return r.Err == nil && r.loaded != nil && r.loaded.Withheld }

// resultReply returns the reply to an OpGet whose result is r.
func (rd *Reader) resultReply(r Result) mux.Reply {
	if r.lacksEncoding() {
		r = Result{Err: protocol.ErrUnsendable}
	}
	switch code := r.replyCode(); {
	case code == protocol.ReplyEntry || code == protocol.ReplyLoaded:
		return rd.entryReplyIn(make([]byte, 0, replyHeaderSize), code, &r.Entry, r.grant)
	case r.grant.Subscription != 0:
		return mux.Reply{Code: protocol.ReplyLeased, Body: append(r.grant.Append(nil), code)}
	default:
		return mux.Reply{Code: code, Body: r.appendBody(nil, code, nil)}
	}
}

// replyCode returns the code with which an owner sends r.
func (r *Result) replyCode() uint8 {
	switch _, isRedirect := errors.AsType[*notOwnerError](r.Err); {
	case r.Err == errCacheClosed: // Neither this node nor the caller has a loader.
		return protocol.ReplyAbsent
	case isRedirect:
		return protocol.ReplyNotOwner
	case r.Err != nil:
		return protocol.ReplyError
	case r.claim != nil:
		return protocol.ReplyClaimed
	case r.unclaimed:
		return protocol.ReplyUnclaimed
	case r.hasNoEntry():
		return protocol.ReplyAbsent
	case r.isLoaded():
		return protocol.ReplyLoaded
	}
	return protocol.ReplyEntry
}

// appendBody appends the data that follows the reply code of r. Only an entry needs t.
func (r *Result) appendBody(b []byte, code uint8, t *protocol.EntryCodec) []byte {
	switch code {
	case protocol.ReplyEntry, protocol.ReplyLoaded:
		return t.AppendEntry(b, &r.Entry)
	case protocol.ReplyClaimed:
		return r.claim.Append(b)
	case protocol.ReplyNotOwner:
		redirect, _ := errors.AsType[*notOwnerError](r.Err)
		return protocol.AppendOwners(b, redirect.owners)
	case protocol.ReplyError:
		return protocol.AppendError(b, r.Err)
	}
	return b
}

// decode is the inverse of appendBody.
func (r *Result) decode(code uint8, body *wire.Reader, t *protocol.EntryCodec) {
	*r = Result{}
	switch code {
	case protocol.ReplyAbsent:
	case protocol.ReplyEntry, protocol.ReplyLoaded:
		r.Entry = t.ReadEntry(body)
		r.Found = r.Entry.IsValue()
		if code == protocol.ReplyLoaded {
			r.Provenance = FromLoader
		}
	case protocol.ReplyClaimed:
		r.claim = protocol.ReadClaim(body)
	case protocol.ReplyUnclaimed:
		r.unclaimed = true
	case protocol.ReplyNotOwner:
		r.Err = &notOwnerError{protocol.ReadOwners(body)}
	case protocol.ReplyDeferred:
		r.Err = errDeferred
	case protocol.ReplyError:
		r.Err = protocol.ReadError(body)
	default:
		body.Fail("unknown reply code")
	}
}

// decodeGet decodes the reply to an OpGet into *r. from is the incarnation of its sender.
func (rd *Reader) decodeGet(from uint64, reply *mux.Reply, r *Result) error {
	body := wire.NewReader(reply.Body)
	code := reply.Code
	var grant protocol.Grant
	if code == protocol.ReplyLeased {
		grant = protocol.ReadGrant(&body)
		code = body.Byte()
	}
	if code == protocol.ReplyError || code == protocol.ReplyDeferred {
		return peer.ReplyError(*reply)
	}
	t := protocol.NewEntryCodec(&rd.local.Skew, from)
	r.decode(code, &body, &t)
	r.grant = grant
	return body.End()
}
