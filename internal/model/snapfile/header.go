package snapfile

import (
	"cmp"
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
	// magic ends in the format version. Readers reject versions that they do
	// not support.
	magic    = "PCS1"
	hashXX   = 1 // ID of xxhash64, which maps keys to shards
	saltSize = 16
)

// A Header records which node wrote a file, and when.
type Header struct {
	Node        string // name of the writing node
	Incarnation uint64
	Token       uint64    // placement token of the writing node
	Time        time.Time // writer's wall-clock time when the snapshot started
	Clock       uint64    // writer's hybrid logical clock at Time
	Cluster     bool      // whether the file covers the whole cluster
	Encrypted   bool
}

// errWrongSecret is returned when none of the supplied secrets can decrypt a
// file.
var errWrongSecret = errors.New("file is encrypted with another secret")

// CheckEncrypted returns an error if the reader has a secret but the file is not
// encrypted. Anyone could have written such a file.
func (h *Header) CheckEncrypted(secrets []string) error {
	if !h.Encrypted && cmp.Or(secrets...) != "" {
		return errors.New("peercache: snapshot: file is not encrypted, so the secret cannot authenticate it; " +
			"if you trust the file, use RestoreOptions.Plain or the -plain flag, or open it without a secret")
	}
	return nil
}

// encode returns the payload of the header block and the cipher for the
// remaining blocks. If secret is empty, the file is not encrypted and the
// cipher is nil.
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

// readHeader decodes the payload of the header block and returns the cipher for
// the remaining blocks. The cipher is nil if the file is not encrypted or
// secrets is empty.
func readHeader(payload []byte, secrets []string) (h Header, aead cipher.AEAD, err error) {
	r := wire.NewReader(payload)
	hash := r.Byte()
	shards := r.Uint16()
	h.Node = r.String(len(payload))
	h.Incarnation = r.Uint64()
	h.Token = r.Uint64()
	h.Time = time.UnixMicro(int64(r.Uint64()))
	h.Clock = r.Uint64()
	h.Cluster = r.Bool()
	h.Encrypted = r.Bool()
	if r.Err() == nil && (hash != hashXX || shards != ring.Shards) {
		return h, nil, fmt.Errorf("incompatible shard layout: hash function %d, %d shards",
			hash, shards)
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
	signed := payload[:len(payload)-gcmTagSize]
	tag := payload[len(payload)-gcmTagSize:]
	for _, secret := range secrets {
		if secret == "" {
			continue // anyone can derive this key
		}
		if aead, err = newCipher(secret, signed); err != nil {
			return h, nil, err
		}
		if _, err := aead.Open(nil, nonce(0), tag, signed); err == nil {
			return h, aead, nil
		}
	}
	return h, nil, errWrongSecret
}

// newCipher derives a file's AES-GCM cipher from the secret and the encoded
// header, which contains a random salt.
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
