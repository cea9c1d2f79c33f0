package mux

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
)

// keySize is that of AES-128.
const keySize = 16

// deriveKey makes a key of a secret for one use in one conversation, of which
// said is the digest: there are nonces of both ends in it.
func deriveKey(secret, use string, transcript digest) ([]byte, error) {
	return hkdf.Key(sha256.New, []byte(secret), transcript[:], proofDomain+" "+use, keySize)
}

// newGCM returns the cipher of a key.
func newGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// wordCipher returns what hides the word of a role. A role speaks once in a
// conversation, so that its nonce is always the same.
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
