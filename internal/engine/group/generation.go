package group

import (
	"crypto/rand"
	"encoding/binary"
	"time"
)

// A generation is a 64-bit group ID. From the most significant bit, it consists
// of:
//
//   - 39 bits of creation time, in units of 8 ms since the Unix epoch
//   - 9 random bits
//   - 6 bits that count the operator's resets of the group
//   - 10 random bits, redrawn on each reset to distinguish concurrent resets
//
// The first two fields never change during the life of a group.
const (
	resetBits      = 16
	resetNonceBits = 10 // number of random bits below the reset counter
)

func randomBits(bits int) uint64 {
	var b [2]byte
	rand.Read(b[:]) // crypto/rand.Read never fails
	return uint64(binary.BigEndian.Uint16(b[:])) & (1<<bits - 1)
}

func newGeneration(now time.Time) uint64 {
	return uint64(now.UnixMilli()/8)<<25 | randomBits(9)<<resetBits | randomBits(resetNonceBits)
}

// resetGeneration returns the generation that follows g after a reset, or 0 if
// the reset counter would overflow.
func resetGeneration(g uint64) uint64 {
	next := (g>>resetNonceBits + 1) << resetNonceBits
	if !sameGroup(g, next) {
		return 0
	}
	return next | randomBits(resetNonceBits)
}

// sameGroup reports whether two generations belong to the same group, ignoring
// resets.
func sameGroup(a, b uint64) bool { return a>>resetBits == b>>resetBits }

// supersedes reports whether generation a takes precedence over generation b.
// If they belong to different groups, the older group wins. If they belong to
// the same group, the latest reset wins.
func supersedes(a, b uint64) bool {
	if sameGroup(a, b) {
		return a > b
	}
	return a < b
}

// resetEpochBits determines how far epoch numbers jump when the group is reset.
// They continue at the next multiple of 1<<resetEpochBits, plus a random offset
// that distinguishes concurrent resets. Unreachable members may have committed
// further epochs before the reset, and the jump keeps those epochs from being
// mistaken for epochs of the reset group.
const resetEpochBits = 16

func resetEpoch(last, generation uint64) uint64 {
	base := (last>>resetEpochBits + 1) << resetEpochBits
	nonce := generation & (1<<resetNonceBits - 1)
	return base | nonce<<(resetEpochBits-resetNonceBits)
}

// IsReset reports whether the group was reset between two consecutive epochs.
func IsReset(before, after uint64) bool { return before>>resetEpochBits != after>>resetEpochBits }
