package mux

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/peercache/peercache/internal/model/wire"
)

// Each handshake message consists of a 2-byte length, a 1-byte type and a body.
// Unknown trailing bytes in a body are ignored, but are still covered by
// authentication. The framing, the hello's magic and version range, and the
// refusal must never change, so that any two builds can report a version
// mismatch.
const (
	helloMagic   = "peercach"
	maxHandshake = 4 << 10
	maxIdentity  = 255 // maximum length of a cluster or node name
	maxAddr      = 259 // a 253-byte host name plus a port
	maxRefusal   = 512 // maximum length of a refusal's text

	msgClientHello = 1
	msgServerHello = 2
	msgProof       = 3
	msgAccept      = 4
	msgRefusal     = 5
	msgIdentity    = 6
)

// Purpose identifies the kind of traffic that a connection carries.
type Purpose uint8

// Connection purposes. The values are part of the wire protocol and must not
// change.
const (
	PurposeCalls     Purpose = 1 // requests, replies and gossip packets
	PurposeGossip    Purpose = 2 // gossip packets while the calls connection is congested
	PurposeStream    Purpose = 3 // unframed bytes for gossip state exchange
	PurposeBulk      Purpose = 4 // shard transfers and large values
	PurposeProbe     Purpose = 5 // identifies the node at an address, possibly this one
	PurposeConsensus Purpose = 6 // consensus leases and the Raft log of linearizable caches
	purposeEnd       Purpose = 7
)

// String returns a human-readable name for p.
func (p Purpose) String() string {
	names := [...]string{"", "calls", "gossip", "stream", "bulk", "probe", "consensus"}
	if p > 0 && p < purposeEnd {
		return names[p]
	}
	return fmt.Sprintf("purpose %d", uint8(p))
}

// hello is the first message that each side sends. It is sent before
// authentication, so it does not include the sender's identity.
type hello struct {
	min, max           uint16  // version range; the server sets both to its choice
	purpose            Purpose // echoed by the server
	hasSecret          bool    // whether the sender requires authentication
	bindingUnavailable bool    // see Local.BindingUnavailable
	channel            []byte  // digest of the channel binding, or empty if none
	clock              uint64  // Unix time in microseconds
}

func (h *hello) append(b []byte) []byte {
	b = append(b, helloMagic...)
	b = wire.AppendUint16(b, h.min)
	b = wire.AppendUint16(b, h.max)
	b = wire.AppendByte(b, byte(h.purpose))
	b = wire.AppendBool(b, h.hasSecret)
	b = wire.AppendBool(b, h.bindingUnavailable)
	b = wire.AppendBytes(b, h.channel)
	return wire.AppendUint64(b, h.clock)
}

// parse decodes a hello message. It first passes the sender's version range to
// the function common, which reports whether the two sides share a version. If
// they do not, the rest of the message may have an unknown format, so parse
// stops and returns false.
func (h *hello) parse(b []byte, common func(min, max uint16) bool) (bool, error) {
	if len(b) < len(helloMagic) || string(b[:len(helloMagic)]) != helloMagic {
		return false, errors.New("not a peercache handshake")
	}
	r := wire.NewReader(b[len(helloMagic):])
	h.min = r.Uint16()
	h.max = r.Uint16()
	if r.Err() == nil && !common(h.min, h.max) {
		return false, nil
	}
	h.purpose = Purpose(r.Byte())
	h.hasSecret = r.Bool()
	h.bindingUnavailable = r.Bool()
	h.channel = r.Bytes(sha256.Size)
	h.clock = r.Uint64()
	return true, r.Err()
}

// appendRefusal appends a refusal body, which holds the reason and the sender's
// identity. Unauthenticated peers must be sent the zero Identity.
func appendRefusal(b []byte, code HandshakeCode, text string, id *Identity) []byte {
	b = wire.AppendByte(b, byte(code))
	b = wire.AppendString(b, text[:min(len(text), maxRefusal)])
	b = wire.AppendString(b, id.Name)
	b = wire.AppendUint64(b, id.Incarnation)
	return wire.AppendString(b, id.Addr)
}

// parseRefusal converts a received refusal body to an error.
func parseRefusal(b []byte) *HandshakeError {
	r := wire.NewReader(b)
	e := &HandshakeError{Remote: true, Code: HandshakeCode(r.Byte())}
	e.Text = printable(r.String(maxRefusal))
	e.Peer.Name = r.String(maxIdentity)
	e.Peer.Incarnation = r.Uint64()
	e.Peer.Addr = r.String(maxAddr)
	if r.Err() != nil || e.Code == Broken {
		return &HandshakeError{Code: RefusedMalformed, Text: "malformed refusal message"}
	}
	return e
}

// sendMessage writes one handshake message to nc.
func sendMessage(nc net.Conn, kind byte, body []byte) *HandshakeError {
	b := make([]byte, 0, 3+len(body))
	b = wire.AppendUint16(b, uint16(1+len(body)))
	b = append(append(b, kind), body...)
	if _, err := nc.Write(b); err != nil {
		return &HandshakeError{Code: Broken, Err: err}
	}
	return nil
}

// readMessage reads exactly one handshake message, which must be of the wanted
// kind. A refusal is returned as an error.
func readMessage(nc net.Conn, want byte) (body []byte, failed *HandshakeError) {
	var head [2]byte
	if _, err := io.ReadFull(nc, head[:]); err != nil {
		return nil, &HandshakeError{Code: Broken, Err: err}
	}
	n := int(binary.BigEndian.Uint16(head[:]))
	if n < 1 || n > maxHandshake {
		text := fmt.Sprintf("invalid message length %d", n)
		return nil, &HandshakeError{Code: RefusedMalformed, Text: text}
	}
	b := make([]byte, n)
	if _, err := io.ReadFull(nc, b); err != nil {
		if err == io.EOF {
			err = io.ErrUnexpectedEOF
		}
		return nil, &HandshakeError{Code: Broken, Err: err}
	}
	switch b[0] {
	case want:
		return b[1:], nil
	case msgRefusal:
		return nil, parseRefusal(b[1:])
	}
	text := fmt.Sprintf("got message type %d, want %d", b[0], want)
	return nil, &HandshakeError{Code: RefusedMalformed, Text: text}
}
