package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// MaxForwards is the maximum number of relays that a request may pass through.
//
// Requests normally go directly to their destination. If the direct link is
// down or connections are refused, requests are relayed by another member that
// can reach the destination. A cluster with broken links therefore behaves like
// a fully connected cluster, as long as every pair of members is connected via
// at most MaxForwards relays. A member whose address refuses connections is
// considered gone only if no relay can reach it and it has no open connection.
const MaxForwards = 3

// A Forward is the header of an OpForward, which asks the receiver to relay a
// request to a member that the sender cannot reach. The body of the relayed
// request follows the header.
type Forward struct {
	To     uint64      // incarnation of the destination
	From   ring.Member // original sender; only Incarnation, Name and Addr are sent
	Via    []uint64    // incarnations of the relays passed so far
	Op     uint8
	Digest uint64 // digest of the original sender's view
	Clock  uint64 // reading of the original sender's hybrid logical clock
	// Silence and Limit say how long a relay waits for the next hop; see peer.Wait.
	Silence, Limit time.Duration
	// Extensions holds the unknown header fields of the relayed request. They travel
	// in the frame header of each hop, and Append does not encode them.
	Extensions wire.Extensions
}

// Append appends the header of an OpForward. The caller appends the body of the
// relayed request.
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
	b = wire.AppendUint64(b, f.Clock)
	return wire.AppendDuration(wire.AppendDuration(b, f.Silence), f.Limit)
}

// ReadForward decodes the body of an OpForward. It returns the header and the
// body of the relayed request, which aliases body.
func ReadForward(body []byte) (f Forward, inner []byte, err error) {
	r := wire.NewReader(body)
	f.To = r.Uint64()
	f.From = ring.Member{Incarnation: r.Uint64(), Name: r.String(MaxNameBytes), Addr: r.String(MaxAddrBytes)}
	f.Via = make([]uint64, r.Count(MaxForwards, 8))
	for i := range f.Via {
		f.Via[i] = r.Uint64()
	}
	f.Op = r.Byte()
	f.Digest = r.Uint64()
	f.Clock = r.Uint64()
	f.Silence = r.Duration()
	f.Limit = r.Duration()
	if f.Op == OpForward {
		r.Fail("nested forward request")
	}
	if err := r.Err(); err != nil {
		return f, nil, err
	}
	return f, body[len(body)-r.Len():], nil
}

// Reasons why a relay received no reply to a forwarded request. The values are
// part of the wire format and must not change.
const (
	UnreachableNotSent   uint8 = iota + 1 // the request was not delivered
	UnreachableMaybeSent                  // the request may have been delivered
	UnreachableGone                       // the destination process no longer exists
	UnreachableRejected                   // the destination rejected the request
	UnreachableAlive                      // the destination is alive but refuses connections
	UnreachableSilent                     // the destination was silent for Forward.Silence
	UnreachableNoReply                    // the destination did not reply within Forward.Limit
)

// An Unreachable is the body of a ReplyUnreachable. It describes why a
// forwarded request received no reply.
type Unreachable struct {
	Kind uint8  // one of the Unreachable constants
	Code uint8  // wire.ErrorCode; set only if Kind is UnreachableRejected
	Text string // human-readable description
}

// EncodeUnreachable returns the body of a ReplyUnreachable.
func EncodeUnreachable(u Unreachable) []byte {
	b := wire.AppendByte(nil, u.Kind)
	if u.Kind == UnreachableRejected {
		b = wire.AppendByte(b, u.Code)
	}
	return wire.AppendString(b, TruncateText(u.Text))
}

// ReadUnreachable decodes the body of a ReplyUnreachable. A malformed body is
// treated as UnreachableMaybeSent.
func ReadUnreachable(body []byte) (u Unreachable) {
	r := wire.NewReader(body)
	u.Kind = r.Byte()
	if u.Kind == UnreachableRejected {
		u.Code = r.Byte()
	}
	u.Text = r.String(MaxErrorText)
	if r.End() != nil {
		u.Kind = UnreachableMaybeSent
	}
	return u
}
