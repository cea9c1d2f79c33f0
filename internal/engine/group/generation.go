package group

import (
	"crypto/rand"
	"encoding/binary"
	"time"
)

// A generation says which group it is. 39 bits count 8 ms since 1970, and 9 are random: these stay. 6 count
// how often a person founded the group anew, and 10 are drawn each time, since two persons may.
const (
	resetBits      = 16
	resetNonceBits = 10 // where the bits that count begin
)

func randomBits(bits int) uint64 {
	var b [2]byte
	rand.Read(b[:]) // never fails
	return uint64(binary.BigEndian.Uint16(b[:])) & (1<<bits - 1)
}

func newGeneration(now time.Time) uint64 {
	return uint64(now.UnixMilli()/8)<<25 | randomBits(9)<<resetBits | randomBits(resetNonceBits)
}

// resetGeneration returns the next generation of a group that a person founds anew. It is 0 when that was
// done too often.
func resetGeneration(g uint64) uint64 {
	next := (g>>resetNonceBits + 1) << resetNonceBits
	if !sameGroup(g, next) {
		return 0
	}
	return next | randomBits(resetNonceBits)
}

// sameGroup reports whether generations are of one group, but for what a person did.
func sameGroup(a, b uint64) bool { return a>>resetBits == b>>resetBits }

// stays reports whether the group of generation a goes on when it meets that of b: of two groups the one that
// was founded first, and of one group what a person founded last.
func supersedes(a, b uint64) bool {
	if sameGroup(a, b) {
		return a > b
	}
	return a < b
}

// Epochs of a group that a person founded anew begin at another multiple of 1<<resetEpochs, and at a place behind it
// that two persons do not share. So no member takes what others agreed on meanwhile for a part of it.
const resetEpochBits = 16

func resetEpoch(last, generation uint64) uint64 {
	return (last>>resetEpochBits+1)<<resetEpochBits | generation&(1<<resetNonceBits-1)<<(resetEpochBits-resetNonceBits)
}

// IsReset reports whether a person founded the group anew between two epochs that follow each other.
func IsReset(before, after uint64) bool { return before>>resetEpochBits != after>>resetEpochBits }
