package group

import (
	"crypto/rand"
	"encoding/binary"
)

// A generation is the 64-bit ID of one Raft log. From the most significant bit,
// it consists of:
//
//   - 32 random bits, the lineage. Generations of one lineage hold the same data.
//   - 22 bits that count the recoveries of the lineage
//   - 10 random bits that distinguish concurrent recoveries
const (
	lineageShift = 32
	nonceBits    = 10
)

func randomBits(bits int) uint64 {
	var b [8]byte
	rand.Read(b[:]) // crypto/rand.Read never fails
	return binary.BigEndian.Uint64(b[:]) >> (64 - bits)
}

// newLineage returns the first generation of a new lineage. It is never zero.
func newLineage() uint64 { return nextGeneration(randomBits(64-lineageShift) << lineageShift) }

// nextGeneration returns a later generation of g's lineage.
func nextGeneration(g uint64) uint64 { return (g>>nonceBits+1)<<nonceBits | randomBits(nonceBits) }

// SameLineage reports whether two generations hold the same data.
func SameLineage(a, b uint64) bool { return a>>lineageShift == b>>lineageShift }

// FirstEpoch is the number of the first epoch of a lineage. No data precedes it.
const FirstEpoch = 1

// recoveryEpochBits determines how far epoch numbers jump in a recovery. They
// continue at the next multiple of 1<<recoveryEpochBits, plus a random offset
// that distinguishes concurrent recoveries. Dead members may have committed
// further epochs, and the jump keeps those epochs from being mistaken for epochs
// of the recovered group.
const recoveryEpochBits = 16

func recoveryEpoch(last, generation uint64) uint64 {
	base := (last>>recoveryEpochBits + 1) << recoveryEpochBits
	nonce := generation & (1<<nonceBits - 1)
	return base | nonce<<(recoveryEpochBits-nonceBits)
}

// IsRecovery reports whether the group was recovered between two consecutive
// epochs.
func IsRecovery(before, after uint64) bool {
	return before>>recoveryEpochBits != after>>recoveryEpochBits
}
