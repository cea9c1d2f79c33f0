package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"time"
	"unicode/utf8"

	"github.com/hashicorp/memberlist"
)

// Message types, as defined in memberlist's net.go. The types that are omitted
// (user messages, compression, encryption and labels) are unused and are
// rejected. Memberlist v0.6.0 does not limit the size of a user message or of
// decompressed data, so accepting these types would require limits here.
const (
	kindPing         = 0
	kindIndirectPing = 1
	kindAck          = 2
	kindSuspect      = 3
	kindAlive        = 4
	kindDead         = 5
	kindPushPull     = 6
	kindCompound     = 7
	kindNack         = 11
	kindCRC          = 12
	kindError        = 13
)

// errMalformed is wrapped by every error that validatePacket and validateStream
// return.
var errMalformed = errors.New("peercache: gossip: malformed message")

// A message holds the fields of a memberlist message that this package uses.
// Its slices alias the buffer that was validated.
type message struct {
	kind        byte
	raw         []byte // whole encoded message; nil for stream messages
	seq         uint64 // sequence number of a ping, ack or nack
	incarnation uint64 // SWIM incarnation number of node
	node        []byte // name of the member that the message is about
	from        []byte // originator of a suspect or dead message
	alive       bool   // whether node is declared alive
	dead        bool   // whether node is declared dead
	left        bool   // whether node left gracefully
}

// validatePacket parses a packet as memberlist would and returns an error if
// the packet is not safe to pass to memberlist. A valid packet is a single
// message or one compound message, with consistent lengths and, optionally, a
// correct checksum. Each message must be a map, of a type that is allowed
// in packets.
//
// If visit is not nil, it is called for each valid message, even if a later
// part of the packet turns out to be malformed.
func validatePacket(packet []byte, visit func(message)) error {
	if len(packet) > MaxPacket {
		return fmt.Errorf("%w: packet of %d bytes is too large", errMalformed, len(packet))
	}
	if len(packet) >= 5 && packet[0] == kindCRC {
		if crc32.ChecksumIEEE(packet[5:]) != binary.BigEndian.Uint32(packet[1:]) {
			return fmt.Errorf("%w: checksum mismatch", errMalformed)
		}
		packet = packet[5:]
	}
	if len(packet) == 0 || packet[0] != kindCompound {
		return validateMessage(packet, visit)
	}

	// A compound message is a one-byte count, a two-byte length for each
	// message, and then the messages.
	if len(packet) < 2 {
		return fmt.Errorf("%w: truncated compound message", errMalformed)
	}
	count := int(packet[1])
	lengths := packet[2:]
	if len(lengths) < 2*count {
		return fmt.Errorf("%w: truncated compound message", errMalformed)
	}
	rest := lengths[2*count:]
	for i := range count {
		n := int(binary.BigEndian.Uint16(lengths[2*i:]))
		if n > len(rest) {
			return fmt.Errorf("%w: truncated compound message", errMalformed)
		}
		if err := validateMessage(rest[:n], visit); err != nil {
			return err
		}
		rest = rest[n:]
	}
	if len(rest) > 0 {
		return fmt.Errorf("%w: %d trailing bytes", errMalformed, len(rest))
	}
	return nil
}

// validateMessage validates a single message of a packet and passes it to
// visit, if visit is not nil.
func validateMessage(b []byte, visit func(message)) error {
	if len(b) == 0 {
		return fmt.Errorf("%w: empty message", errMalformed)
	}
	switch b[0] {
	case kindPing, kindIndirectPing, kindAck, kindNack, kindSuspect, kindAlive, kindDead:
	default:
		return fmt.Errorf("%w: message type %d is not allowed in a packet", errMalformed, b[0])
	}
	m := message{kind: b[0], raw: b}
	r := msgpackReader{b: b[1:]}
	r.fields(func(key []byte, v scalar) {
		switch string(key) {
		case "SeqNo":
			m.seq = v.n
		case "Incarnation":
			m.incarnation = v.n
		case "Node":
			m.node = v.bytes
		case "From":
			m.from = v.bytes
		}
	})
	if r.failed || len(r.b) > 0 {
		return fmt.Errorf("%w: invalid body for message type %d", errMalformed, m.kind)
	}
	m.alive = m.kind == kindAlive
	m.left = m.kind == kindDead && string(m.node) == string(m.from)
	m.dead = m.kind == kindDead && !m.left
	if visit != nil {
		visit(m)
	}
	return nil
}

// validateStream is like validatePacket, but for the single message that a
// stream carries in each direction: a ping, an ack, an error or a push/pull of
// the full membership state.
func validateStream(b []byte, visit func(message)) error {
	if len(b) == 0 || len(b) > MaxStream {
		return fmt.Errorf("%w: invalid stream message size %d", errMalformed, len(b))
	}
	kind := b[0]
	r := msgpackReader{b: b[1:]}
	var states, user uint64
	switch kind {
	case kindPing, kindAck, kindError:
		r.fields(func([]byte, scalar) {})
	case kindPushPull:
		r.fields(func(key []byte, v scalar) {
			switch string(key) {
			case "Nodes":
				states = v.n
			case "UserStateLen":
				user = v.n
			}
		})
		// Memberlist allocates memory for the counts in the header without
		// checking them. This package never sends user state.
		if states > MaxMembers || user != 0 {
			return fmt.Errorf("%w: push/pull exceeds limits: %d members, %d bytes of user state",
				errMalformed, states, user)
		}
	default:
		return fmt.Errorf("%w: message type %d is not allowed in a stream", errMalformed, kind)
	}
	for range states {
		m := message{kind: kind}
		r.fields(func(key []byte, v scalar) {
			switch string(key) {
			case "Name":
				m.node = v.bytes
			case "Incarnation":
				m.incarnation = v.n
			case "State":
				m.alive = v.n == uint64(memberlist.StateAlive)
				m.dead = v.n == uint64(memberlist.StateDead)
				m.left = v.n == uint64(memberlist.StateLeft)
			}
		})
		if !r.failed && visit != nil {
			visit(m)
		}
	}
	if r.failed || len(r.b) > 0 {
		return fmt.Errorf("%w: invalid body for stream message type %d", errMalformed, kind)
	}
	return nil
}

// warnIncompatible logs, at most once a minute, that a message from the local
// memberlist has failed validation. Peers are likely to drop that message.
func (g *Gossip) warnIncompatible(err error) {
	if g.cfg.Logger != nil && g.warnings.Allow(g.clock, time.Minute) {
		g.cfg.Logger.Warn("incompatible memberlist version", "err", err)
	}
}

// A msgpackReader decodes the subset of MessagePack that memberlist's messages
// use: maps from string keys to scalar values. It skips unknown fields.
type msgpackReader struct {
	b      []byte // unread input
	failed bool   // set on the first error; later reads return zero values
}

// A scalar is a decoded MessagePack value. Integers and booleans are stored in
// n, strings and binary data in bytes. A negative integer is stored as the
// maximum uint64, so that it fails every range check.
type scalar struct {
	n     uint64
	bytes []byte
}

// These limits leave room for additions to memberlist's messages, which have at
// most 8 fields and no nesting in v0.7.0.
const (
	maxFields = 64 // fields in a message
	maxDepth  = 8  // levels of arrays and maps in an unknown field
)

// versionBytes is the minimum length of the field Vsn, which lists a member's protocol
// versions. Memberlist checks this length itself only since v0.7.0.
const versionBytes = 6

// isKnownField reports whether key names a field of a message in memberlist
// v0.7.0. These fields must be scalars, because memberlist could convert another
// type to a value that this package has not checked.
func isKnownField(key []byte) bool {
	switch string(key) {
	case "Addr", "Error", "From", "Incarnation", "Join", "Meta", "Nack", "Name", "Node",
		"Nodes", "Payload", "Port", "SeqNo", "SourceAddr", "SourceNode", "SourcePort",
		"State", "Target", "UserStateLen", "Vsn":
		return true
	}
	return false
}

// fields reads one map and calls f for each known field.
func (r *msgpackReader) fields(f func(key []byte, v scalar)) {
	n := 0
	switch c := r.byte(); {
	case c&0xf0 == 0x80:
		n = int(c & 0x0f)
	case c == 0xde:
		n = int(r.uint(2))
	default:
		r.failed = true
	}
	if n > maxFields {
		r.failed = true
	}
	for range n {
		c := r.byte()
		if r.failed || !isString(c) {
			r.failed = true
			return
		}
		key := r.scalar(c).bytes
		if !isKnownField(key) {
			// Memberlist's decoder matches field names exactly only if they are
			// valid UTF-8.
			r.failed = r.failed || !utf8.Valid(key)
			r.skip(maxDepth)
			continue
		}
		v := r.scalar(r.byte())
		if string(key) == "Vsn" && len(v.bytes) < versionBytes {
			r.failed = true
		}
		if r.failed {
			return
		}
		f(key, v)
	}
}

// skip consumes one value with at most depth levels of arrays and maps. It
// rejects extension types, which memberlist's encoder does not enable.
func (r *msgpackReader) skip(depth int) {
	var n uint64 // number of nested values
	switch c := r.byte(); {
	case c&0xf0 == 0x80: // fixmap
		n = 2 * uint64(c&0x0f)
	case c&0xf0 == 0x90: // fixarray
		n = uint64(c & 0x0f)
	case c == 0xca, c == 0xcb: // float 32, 64
		r.next(4 << (c - 0xca))
	case c == 0xdc, c == 0xdd: // array 16, 32
		n = r.uint(2 << (c - 0xdc))
	case c == 0xde, c == 0xdf: // map 16, 32
		n = 2 * r.uint(2<<(c-0xde))
	default:
		r.scalar(c)
	}
	if n > 0 && depth == 0 {
		r.failed = true
	}
	for ; n > 0 && !r.failed; n-- {
		r.skip(depth - 1)
	}
}

// isString reports whether the MessagePack type byte c introduces a string.
func isString(c byte) bool { return c&0xe0 == 0xa0 || (c >= 0xd9 && c <= 0xdb) }

// scalar reads a value whose type byte c has already been consumed.
func (r *msgpackReader) scalar(c byte) scalar {
	switch {
	case c <= 0x7f: // positive fixint
		return scalar{n: uint64(c)}
	case c&0xe0 == 0xa0: // fixstr
		return scalar{bytes: r.next(uint64(c & 0x1f))}
	case c == 0xc0, c == 0xc2: // nil, false
		return scalar{}
	case c == 0xc3: // true
		return scalar{n: 1}
	case c >= 0xc4 && c <= 0xc6: // bin 8, 16, 32
		return scalar{bytes: r.next(r.uint(1 << (c - 0xc4)))}
	case c >= 0xcc && c <= 0xcf: // uint 8, 16, 32, 64
		return scalar{n: r.uint(1 << (c - 0xcc))}
	case c >= 0xd0 && c <= 0xd3: // int 8, 16, 32, 64
		size := 1 << (c - 0xd0)
		n := r.uint(size)
		if n>>(8*size-1) != 0 {
			n = ^uint64(0)
		}
		return scalar{n: n}
	case c >= 0xd9 && c <= 0xdb: // str 8, 16, 32
		return scalar{bytes: r.next(r.uint(1 << (c - 0xd9)))}
	case c >= 0xe0: // negative fixint
		return scalar{n: ^uint64(0)}
	}
	r.failed = true // unsupported type: array, map, float or extension
	return scalar{}
}

func (r *msgpackReader) byte() byte {
	if b := r.next(1); len(b) == 1 {
		return b[0]
	}
	return 0
}

// uint reads a big-endian integer of 1, 2, 4 or 8 bytes.
func (r *msgpackReader) uint(size int) uint64 {
	var n uint64
	for _, c := range r.next(uint64(size)) {
		n = n<<8 | uint64(c)
	}
	return n
}

// next consumes and returns n bytes. If fewer remain, it sets r.failed and
// returns nil.
func (r *msgpackReader) next(n uint64) []byte {
	if r.failed || n > uint64(len(r.b)) {
		r.failed = true
		return nil
	}
	b := r.b[:n]
	r.b = r.b[n:]
	return b
}

// ackPacket encodes a memberlist ack with sequence number seq and no payload.
func ackPacket(seq uint32) []byte {
	b := append([]byte{kindAck, 0x82, 0xa5}, "SeqNo"...)
	b = binary.BigEndian.AppendUint32(append(b, 0xce), seq)
	b = append(append(b, 0xa7), "Payload"...)
	return append(b, 0xc0)
}
