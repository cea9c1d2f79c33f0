package mux

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"

	"github.com/peercache/peercache/internal/model/wire"
)

// The messages of the handshake: a length (2 bytes), a type, a body. Bytes at
// the end of a body that are not known here are ignored, but proven as well.
const (
	helloMagic   = "peercach"
	maxHandshake = 4 << 10
	maxIdentity  = 255 // bytes of the cluster and the name in an Identity
	maxAddr      = 259 // of the address: a host name of 253 bytes and a port
	maxRefusal   = 512 // bytes of a refusal's text
	shareSize    = 32  // of X25519

	msgClientHello = 1
	msgServerHello = 2
	msgProof       = 3
	msgAccept      = 4
	msgRefusal     = 5 // before anything is proven
	msgAuthRefusal = 6 // a refusal that is proven
)

// Purpose is what a connection is for.
type Purpose uint8

// The purposes. Their numbers are fixed for ever.
const (
	PurposeCalls  Purpose = 1 // requests and replies
	PurposeGossip Purpose = 2 // packets
	PurposeStream Purpose = 3 // bytes without frames, for gossip's state exchange
	PurposeBulk   Purpose = 4 // sync and large values
	PurposeProbe  Purpose = 5 // only to see which member is there: may be this one
	PurposeGroup  Purpose = 6 // leases and the log of linearizable caches
	purposeEnd    Purpose = 7
)

// String returns p's name, for people.
func (p Purpose) String() string {
	names := [...]string{"", "calls", "gossip", "stream", "bulk", "probe", "group"}
	if p > 0 && p < purposeEnd {
		return names[p]
	}
	return fmt.Sprintf("purpose %d", uint8(p))
}

// hello is the first message of either side. Strangers get it: it does not tell
// the identity of its sender.
type hello struct {
	min, max  uint16 // versions; of a server both are the one chosen
	features  uint64
	purpose   Purpose // a server repeats the client's
	hasSecret bool    // a proof is wanted and will be given
	nonce     [32]byte
	channel   []byte // shows what its sender knows of the channel below; empty: nothing
	keyShare  []byte // X25519 public key for the keys of what follows; empty: that is not encrypted
	clock     uint64 // Unix time, microseconds
}

func (h *hello) append(b []byte) []byte {
	b = append(b, helloMagic...)
	b = wire.AppendUint16(b, h.min)
	b = wire.AppendUint16(b, h.max)
	b = wire.AppendUint64(b, h.features)
	b = wire.AppendByte(b, byte(h.purpose))
	b = wire.AppendBool(b, h.hasSecret)
	b = append(b, h.nonce[:]...)
	b = wire.AppendBytes(b, h.channel)
	b = wire.AppendBytes(b, h.keyShare)
	return wire.AppendUint64(b, h.clock)
}

// parse reads a hello. common tells from the range of versions whether the
// rest can be read; if not, parse stops there and returns false.
func (h *hello) parse(b []byte, common func(min, max uint16) bool) (bool, error) {
	if len(b) < len(helloMagic) || string(b[:len(helloMagic)]) != helloMagic {
		return false, errors.New("not a peer of ours")
	}
	r := wire.NewReader(b[len(helloMagic):])
	h.min, h.max = r.Uint16(), r.Uint16()
	if r.Err() == nil && !common(h.min, h.max) {
		return false, nil
	}
	h.features = r.Uint64()
	h.purpose = Purpose(r.Byte())
	h.hasSecret = r.Bool()
	for i := range h.nonce {
		h.nonce[i] = r.Byte()
	}
	h.channel = r.Bytes(sha256.Size)
	h.keyShare = r.Bytes(shareSize)
	h.clock = r.Uint64()
	return true, r.Err()
}

// appendRefusal appends a refusal: the reason, and the identity of the side
// that refuses. A stranger gets it with an id that says nothing.
func appendRefusal(b []byte, code HandshakeCode, text string, id *Identity) []byte {
	b = wire.AppendByte(b, byte(code))
	b = wire.AppendString(b, text[:min(len(text), maxRefusal)])
	b = wire.AppendString(b, id.Name)
	b = wire.AppendUint64(b, id.Incarnation)
	return wire.AppendString(b, id.Addr)
}

// parseRefusal makes the error of a refusal that came.
func parseRefusal(b []byte) *HandshakeError {
	r := wire.NewReader(b)
	e := &HandshakeError{Remote: true, Code: HandshakeCode(r.Byte())}
	e.Text = printable(r.String(maxRefusal))
	e.Peer.Name = r.String(maxIdentity)
	e.Peer.Incarnation = r.Uint64()
	e.Peer.Addr = r.String(maxAddr)
	if r.Err() != nil || e.Code == Broken {
		return &HandshakeError{Code: RefusedMalformed, Text: "unreadable refusal"}
	}
	return e
}

// sendMessage writes one message.
func sendMessage(nc net.Conn, kind byte, body []byte) *HandshakeError {
	b := make([]byte, 0, 3+len(body))
	b = wire.AppendUint16(b, uint16(1+len(body)))
	b = append(append(b, kind), body...)
	if _, err := nc.Write(b); err != nil {
		return &HandshakeError{Code: Broken, Err: err}
	}
	return nil
}

// readMessage reads one message, of one of the kinds wanted, and nothing behind
// it. A refusal is returned as the error that it is.
func readMessage(nc net.Conn, want ...byte) (kind byte, body []byte, failed *HandshakeError) {
	var head [2]byte
	if _, err := io.ReadFull(nc, head[:]); err != nil {
		return 0, nil, &HandshakeError{Code: Broken, Err: err}
	}
	n := int(binary.BigEndian.Uint16(head[:]))
	if n < 1 || n > maxHandshake {
		return 0, nil, &HandshakeError{Code: RefusedMalformed, Text: fmt.Sprintf("message of %d bytes", n)}
	}
	b := make([]byte, n)
	if _, err := io.ReadFull(nc, b); err != nil {
		if err == io.EOF {
			err = io.ErrUnexpectedEOF
		}
		return 0, nil, &HandshakeError{Code: Broken, Err: err}
	}
	switch {
	case slices.Contains(want, b[0]):
		return b[0], b[1:], nil
	case b[0] == msgRefusal:
		return 0, nil, parseRefusal(b[1:])
	}
	return 0, nil, &HandshakeError{Code: RefusedMalformed, Text: fmt.Sprintf("message %d where %d was due", b[0], want[0])}
}
