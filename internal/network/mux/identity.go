package mux

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"hash"

	"github.com/peercache/peercache/internal/model/wire"
)

// Identity identifies one end of a connection. Where there is a secret, a peer
// that does not know it does not learn the Identity.
type Identity struct {
	Cluster     string // what tells clusters apart; at most 255 bytes
	Name        string // for people; at most 255 bytes
	Incarnation uint64
	Addr        string // where peers dial it, at most 259 bytes; may be empty
	Shards      uint32
}

func (id *Identity) append(b []byte) []byte {
	b = wire.AppendString(b, id.Cluster)
	b = wire.AppendString(b, id.Name)
	b = wire.AppendUint64(b, id.Incarnation)
	b = wire.AppendString(b, id.Addr)
	return wire.AppendUint32(b, id.Shards)
}

func (id *Identity) read(r *wire.Reader) {
	id.Cluster = r.String(maxIdentity)
	id.Name = r.String(maxIdentity)
	id.Incarnation = r.Uint64()
	id.Addr = r.String(maxAddr)
	id.Shards = r.Uint32()
}

// clientWord is what a client says of itself with its proof.
type clientPayload struct {
	id     Identity
	expect uint64 // incarnation of the other side, if known
	clock  uint64 // when the server's hello came
}

func (w *clientPayload) append(b []byte) []byte {
	b = w.id.append(b)
	b = wire.AppendUint64(b, w.expect)
	return wire.AppendUint64(b, w.clock)
}

func (w *clientPayload) parse(b []byte) error {
	r := wire.NewReader(b)
	w.id.read(&r)
	w.expect, w.clock = r.Uint64(), r.Uint64()
	return r.Err()
}

// parseIdentity reads what a server says of itself.
func parseIdentity(b []byte) (id Identity, err error) {
	r := wire.NewReader(b)
	id.read(&r)
	return id, r.Err()
}

// A statement is a message that proves the secret, and says something that only
// a peer that knows the secret can read. The sum covers all that was said
// before, byte for byte, and with it nonces, versions and purpose, and the
// word; the role keeps one side's statement from serving as the other's.
type authMessage struct {
	mac     []byte // empty: no secret
	payload []byte // hidden, where there is a secret
}

func (m *authMessage) append(b []byte) []byte {
	return wire.AppendBytes(wire.AppendBytes(b, m.mac), m.payload)
}

func (m *authMessage) parse(b []byte) error {
	r := wire.NewReader(b)
	m.mac = r.Bytes(sha256.Size)
	m.payload = r.Bytes(maxHandshake)
	return r.Err()
}

const (
	proofDomain = "peercache handshake v2"
	roleClient  = "client"
	roleServer  = "server"
	roleRefusal = "refusal"
)

// A digest stands for all that two ends have said before they prove anything.
type digest [sha256.Size]byte

// newDigest returns the digest of parts, each of which counts by itself.
func newDigest(parts ...[]byte) (d digest) {
	h := sha256.New()
	hashParts(h, parts...)
	h.Sum(d[:0])
	return d
}

func hashParts(h hash.Hash, parts ...[]byte) {
	for _, b := range parts {
		var n [8]byte
		binary.BigEndian.PutUint64(n[:], uint64(len(b)))
		h.Write(n[:])
		h.Write(b)
	}
}

// prove returns the sum that shows knowledge of the secret, or nil without
// one.
func computeMAC(secret, role string, transcript digest, payload []byte) []byte {
	if secret == "" {
		return nil
	}
	mac := hmac.New(sha256.New, []byte(secret))
	hashParts(mac, []byte(proofDomain), []byte(role), transcript[:], payload)
	return mac.Sum(nil)
}
