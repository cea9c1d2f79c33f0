package mux

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
)

// keySize is the AES-128 key size in bytes.
const keySize = 16

// deriveKey derives a key from secret for the given use. The transcript
// contains nonces from both sides, so the key is unique to the connection.
func deriveKey(secret, use string, transcript digest) ([]byte, error) {
	return hkdf.Key(sha256.New, []byte(secret), transcript[:], proofDomain+" "+use, keySize)
}

// newGCM returns an AES-GCM cipher for key.
func newGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// payloadCipher returns the cipher and nonce for the payload of the authMessage
// that the given role (client or server) sends. A fixed nonce is safe because
// each role sends at most one such message per connection.
func payloadCipher(secret, role string, transcript digest) (gcm cipher.AEAD, nonce []byte, err error) {
	key, err := deriveKey(secret, role+" word", transcript)
	if err != nil {
		return nil, nil, err
	}
	if gcm, err = newGCM(key); err != nil {
		return nil, nil, err
	}
	return gcm, make([]byte, gcm.NonceSize()), nil
}
