package protocol

import (
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Requests go to a member directly. When the link to it is cut, or answers for
// it with refusals, and another member reaches it, requests go through that
// member. So a cluster in which some links are missing works like one in which
// none is, as long as the members reach each other through MaxForwards others.
// And a member that refuses connections at its address is gone only if no other
// member reaches it, and if it has no connection open.

const (
	MaxForwards = 3 // members that a request may go through
)

// A Forward is the body of OpForward: a request on its way to a member that its
// sender does not reach. The request's own body follows.
type Forward struct {
	To     uint64      // incarnation of the member that the request is for
	From   ring.Member // the sender; Incarnation, Name and Addr travel
	Via    []uint64    // incarnations of the members that it went through
	Op     uint8
	Digest uint64 // of the sender's tables
	Clock  uint64 // the sender's
}

// Append appends the head of an OpForward. The body of the request follows.
func (f *Forward) Append(b []byte) []byte {
	b = wire.AppendUint64(b, f.To)
	b = wire.AppendUint64(b, f.From.Incarnation)
	b = wire.AppendString(b, f.From.Name)
	b = wire.AppendString(b, f.From.Addr)
	b = wire.AppendUvarint(b, uint64(len(f.Via)))
	for _, incarnation := range f.Via {
		b = wire.AppendUint64(b, incarnation)
	}
	b = wire.AppendByte(b, f.Op)
	b = wire.AppendUint64(b, f.Digest)
	return wire.AppendUint64(b, f.Clock)
}

// ReadForward returns what body says of a request, and the request's own body,
// which is a part of it.
func ReadForward(body []byte) (f Forward, inner []byte, err error) {
	r := wire.NewReader(body)
	f.To = r.Uint64()
	f.From = ring.Member{Incarnation: r.Uint64(), Name: r.String(MaxNameBytes), Addr: r.String(MaxAddrBytes)}
	f.Via = make([]uint64, r.Count(MaxForwards, 8))
	for i := range f.Via {
		f.Via[i] = r.Uint64()
	}
	f.Op, f.Digest, f.Clock = r.Byte(), r.Uint64(), r.Uint64()
	if f.Op == OpForward {
		r.Fail("operation of a forwarded request")
	}
	if err := r.Err(); err != nil {
		return f, nil, err
	}
	return f, body[len(body)-r.Len():], nil
}

// Why a member did not get the answer to a forwarded request. The numbers are
// fixed for ever.
const (
	UnreachableNotSent   uint8 = iota + 1 // the request cannot have come to the member it is for
	UnreachableMaybeSent                  // it may have
	UnreachableGone                       // that member's process is not there
	UnreachableRejected                   // the member refused it: a code and a text follow
	UnreachableAlive                      // that member is there, but its address refuses connections
)

// An Unreached says why a forwarded request was not answered.
type Unreachable struct {
	Kind uint8  // such as UnreachedGone
	Code uint8  // of UnreachedRefused
	Text string // for people
}

// EncodeUnreached returns the body of a reply that says that a member was not reached.
func EncodeUnreachable(u Unreachable) []byte {
	b := wire.AppendByte(nil, u.Kind)
	if u.Kind == UnreachableRejected {
		b = wire.AppendByte(b, u.Code)
	}
	return wire.AppendString(b, TruncateText(u.Text))
}

// ReadUnreached takes for sent what cannot be read.
func ReadUnreachable(body []byte) (u Unreachable) {
	r := wire.NewReader(body)
	if u.Kind = r.Byte(); u.Kind == UnreachableRejected {
		u.Code = r.Byte()
	}
	u.Text = r.String(MaxErrorText)
	if r.End() != nil {
		u.Kind = UnreachableMaybeSent
	}
	return u
}
