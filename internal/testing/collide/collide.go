// Package collide generates keys with the same xxhash64, for testing resistance
// to hash flooding.
//
// Every step of xxhash64 on a 16-byte key is invertible, so the last 8 bytes of
// a key can be computed from the first 8 bytes and the desired hash.
package collide

import (
	"encoding/binary"
	"fmt"
	"math/bits"
)

// The prime constants of xxhash64.
const (
	prime1 uint64 = 0x9e3779b185ebca87
	prime2 uint64 = 0xc2b2ae3d27d4eb4f
	prime3 uint64 = 0x165667b19e3779f9
	prime4 uint64 = 0x85ebca77c2b2ae63
	prime5 uint64 = 0x27d4eb2f165667c5
)

// Keys returns n distinct 16-byte keys whose xxhash64 is hash. Each key starts
// with its index as 8 hex digits.
func Keys(hash uint64, n int) []string {
	target := unfold(undoAvalanche(hash))
	keys := make([]string, n)
	for i := range keys {
		b := fmt.Appendf(make([]byte, 0, 16), "%08x", i)
		h := fold((prime5 + 16) ^ lane(binary.LittleEndian.Uint64(b)))
		keys[i] = string(binary.LittleEndian.AppendUint64(b, unlane(h^target)))
	}
	return keys
}

// undoAvalanche inverts the final mixing step of xxhash64.
func undoAvalanche(h uint64) uint64 {
	h ^= h >> 32
	h *= inverse(prime3)
	h ^= h>>29 ^ h>>58
	h *= inverse(prime2)
	return h ^ h>>33
}

// lane returns the value that xxhash64 XORs into its state for 8 bytes of
// input.
func lane(x uint64) uint64 { return bits.RotateLeft64(x*prime2, 31) * prime1 }

func unlane(x uint64) uint64 { return bits.RotateLeft64(x*inverse(prime1), -31) * inverse(prime2) }

// fold is the mixing step that xxhash64 applies to its state after each lane.
func fold(h uint64) uint64 { return bits.RotateLeft64(h, 27)*prime1 + prime4 }

func unfold(h uint64) uint64 { return bits.RotateLeft64((h-prime4)*inverse(prime1), -27) }

// inverse returns the multiplicative inverse of an odd number modulo 2^64. It
// uses Newton's method, in which each iteration doubles the number of correct
// bits.
func inverse(odd uint64) uint64 {
	x := odd
	for range 6 {
		x *= 2 - odd*x
	}
	return x
}
