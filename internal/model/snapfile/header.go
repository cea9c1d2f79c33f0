package snapfile

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

const (
	magic    = "PCS1" // the number is the version: a reader that does not know it refuses the file
	hashXX   = 1      // xxhash64, by which keys are in shards
	saltSize = 16
)

// A Header says who wrote a file, and when.
type Header struct {
	Node        string // the writer's name
	Incarnation uint64
	Token       uint64    // by which the writer's shards were drawn
	Time        time.Time // by the writer's wall clock, before it looked at anything
	Clock       uint64    // what its clock of versions showed then
	Cluster     bool      // all shards are there, and not those of one member
	Encrypted   bool
}

// errSecret is the error when none of the secrets that are known is that of a file.
var errWrongSecret = errors.New("the file is encrypted with another secret")

// encode returns the payload of the first block, and what seals the others. secret is empty when nothing is
// to be sealed.
func (h *Header) encode(secret string) (payload []byte, aead cipher.AEAD, err error) {
	h.Encrypted = secret != ""
	b := wire.AppendByte(nil, hashXX)
	b = wire.AppendUint16(b, ring.Shards)
	b = wire.AppendString(b, h.Node)
	b = wire.AppendUint64(b, h.Incarnation)
	b = wire.AppendUint64(b, h.Token)
	b = wire.AppendUint64(b, uint64(h.Time.UnixMicro()))
	b = wire.AppendUint64(b, h.Clock)
	b = wire.AppendBool(b, h.Cluster)
	b = wire.AppendBool(b, h.Encrypted)
	if !h.Encrypted {
		return b, nil, nil
	}
	salt := make([]byte, saltSize)
	rand.Read(salt) // never fails
	b = append(b, salt...)
	if aead, err = newCipher(secret, b); err != nil {
		return nil, nil, err
	}
	return aead.Seal(b, nonce(0), nil, b), aead, nil
}

// readHeader reads the payload of the first block, and returns what opens the others. Without any secret
// that is nothing.
func readHeader(payload []byte, secrets []string) (h Header, aead cipher.AEAD, err error) {
	r := wire.NewReader(payload)
	hash, shards := r.Byte(), r.Uint16()
	h.Node, h.Incarnation, h.Token = r.String(len(payload)), r.Uint64(), r.Uint64()
	h.Time, h.Clock = time.UnixMicro(int64(r.Uint64())), r.Uint64()
	h.Cluster, h.Encrypted = r.Bool(), r.Bool()
	if r.Err() == nil && (hash != hashXX || shards != ring.Shards) {
		return h, nil, fmt.Errorf("the file is of another kind of cluster: hash %d, %d shards", hash, shards)
	}
	if !h.Encrypted {
		return h, nil, r.End()
	}
	if r.Len() != saltSize+gcmTagSize {
		r.Fail("salt")
	}
	if r.Err() != nil || len(secrets) == 0 {
		return h, nil, r.Err()
	}
	signed, tag := payload[:len(payload)-gcmTagSize], payload[len(payload)-gcmTagSize:]
	for _, secret := range secrets {
		if aead, err = newCipher(secret, signed); err != nil {
			return h, nil, err
		}
		if _, err := aead.Open(nil, nonce(0), tag, signed); err == nil {
			return h, aead, nil
		}
	}
	return h, nil, errWrongSecret
}

// cipherOf returns the cipher of one file, whose header has a salt.
func newCipher(secret string, header []byte) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, []byte(secret), header, "peercache snapshot 1", 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}
