package mux

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"hash"

	"github.com/peercache/peercache/internal/model/wire"
)

// Identity identifies one end of a connection. If a secret is configured, the
// Identity is revealed only to peers that know the secret.
type Identity struct {
	Cluster     string // cluster name, at most 255 bytes
	Name        string // human-readable node name, at most 255 bytes
	Incarnation uint64
	Addr        string // advertised address, at most 259 bytes; may be empty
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

// clientPayload is the payload of the client's authMessage.
type clientPayload struct {
	id     Identity
	expect uint64 // expected incarnation of the server, or 0 for any
	clock  uint64 // arrival of the server's hello, in Unix microseconds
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

// parseIdentity decodes the payload of the server's authMessage.
func parseIdentity(b []byte) (id Identity, err error) {
	r := wire.NewReader(b)
	id.read(&r)
	return id, r.Err()
}

// An authMessage proves knowledge of the secret and carries a payload that only
// a holder of the secret can decrypt. The MAC covers the payload and every byte
// of both hello messages, including the nonces, versions and purpose. It also
// covers the sender's role, which prevents reflection attacks.
type authMessage struct {
	mac     []byte // empty if no secret is configured
	payload []byte // encrypted if a secret is configured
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

// A digest is a SHA-256 hash, typically of a handshake transcript.
type digest [sha256.Size]byte

// newDigest hashes parts. Each part is length-prefixed, so the boundaries
// between parts affect the result.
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

// computeMAC returns the HMAC that proves knowledge of secret, or nil if secret
// is empty.
func computeMAC(secret, role string, transcript digest, payload []byte) []byte {
	if secret == "" {
		return nil
	}
	mac := hmac.New(sha256.New, []byte(secret))
	hashParts(mac, []byte(proofDomain), []byte(role), transcript[:], payload)
	return mac.Sum(nil)
}
