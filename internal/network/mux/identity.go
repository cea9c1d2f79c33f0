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

// clientPayload is the body of the client's identity message.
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
	w.expect = r.Uint64()
	w.clock = r.Uint64()
	return r.Err()
}

// parseIdentity decodes the body of the server's accept message.
func parseIdentity(b []byte) (id Identity, err error) {
	r := wire.NewReader(b)
	id.read(&r)
	return id, r.Err()
}

// parseProof returns the MAC in the body of a proof message.
func parseProof(b []byte) ([]byte, error) {
	r := wire.NewReader(b)
	mac := r.Bytes(sha256.Size)
	return mac, r.Err()
}

const (
	proofDomain = "peercache handshake v3"
	roleClient  = "client"
	roleServer  = "server"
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

// computeMAC returns the HMAC that proves knowledge of secret. The channel
// binding in the transcript prevents replay, and the sender's role prevents
// reflection.
func computeMAC(secret, role string, transcript digest) []byte {
	mac := hmac.New(sha256.New, []byte(secret))
	hashParts(mac, []byte(proofDomain), []byte(role), transcript[:])
	return mac.Sum(nil)
}
