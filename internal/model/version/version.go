// Package version orders the writes to a key and tracks which writes a replica
// has seen. It provides versions, the hybrid logical clock that issues them,
// and the version vectors and GC watermarks that the store and anti-entropy
// keep for each shard. It reads the time only through the function supplied to
// a Clock.
package version

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"math/bits"
)

// A Version identifies one state of a key. Each write has a greater version
// than the writes before it. Versions are totally ordered and can be compared
// with ==. An absent key has the zero Version.
//
// A version consists of a hybrid logical clock timestamp (Kulkarni et al.,
// "Logical Physical Clocks", 2014) and the incarnation of the member that
// issued it. The versions of linearizable caches have a different layout; see
// [InConsensusGroup].
type Version struct {
	Time        uint64 // 48 bits of Unix milliseconds, then a 16-bit counter
	Incarnation uint64
}

// linearBit is set in the Time field of the versions that InConsensusGroup returns. No
// timestamp before the year 6429 has this bit.
const linearBit = 1 << 63

// InConsensusGroup returns a version for a linearizable cache. Such versions are ordered
// by consensus group, then by recovery, and only then by timestamp. They therefore increase
// even if a reset loses the latest timestamps. From the most significant bit, the
// version consists of:
//
//   - 1 bit that is always set
//   - 32 bits for the time at which the group was founded, in Unix seconds
//   - 31 bits that count the group's Raft logs, one for each recovery
//   - the 64-bit timestamp, in place of the incarnation
//
// No incarnation is needed, because the timestamps in one log always increase.
func InConsensusGroup(founded uint32, log, timestamp uint64) Version {
	const logBits = 31
	return Version{linearBit | uint64(founded)<<logBits | log&(1<<logBits-1), timestamp}
}

// Before returns the version that precedes v by n steps. It identifies an intermediate
// result of a combined write. No entry has this version: for a small n, it lies between
// v and the previous version of the key.
func (v Version) Before(n int) Version {
	low, borrow := bits.Sub64(v.Incarnation, uint64(n), 0)
	return Version{v.Time - borrow, low}
}

// IsLinear reports whether v was created by InConsensusGroup.
func (v Version) IsLinear() bool { return v.Time&linearBit != 0 }

// Timestamp returns the hybrid logical clock timestamp of v, in either layout.
func (v Version) Timestamp() uint64 {
	if v.IsLinear() {
		return v.Incarnation
	}
	return v.Time
}

// IsZero reports whether v is the zero Version.
func (v Version) IsZero() bool { return v == Version{} }

// Compare returns -1 if v is older than w, 0 if they are equal, and +1 if v is
// newer.
func (v Version) Compare(w Version) int {
	switch {
	case v == w:
		return 0
	case v.Time < w.Time || (v.Time == w.Time && v.Incarnation < w.Incarnation):
		return -1
	default:
		return 1
	}
}

// String returns the version as 32 hexadecimal digits, as MarshalText does.
func (v Version) String() string {
	b := v.Bytes()
	return hex.EncodeToString(b[:])
}

// MarshalText implements [encoding.TextMarshaler]. The text is suitable for use
// in an HTTP ETag.
func (v Version) MarshalText() ([]byte, error) { return []byte(v.String()), nil }

// AppendText implements [encoding.TextAppender].
func (v Version) AppendText(b []byte) ([]byte, error) {
	digits := v.Bytes()
	return hex.AppendEncode(b, digits[:]), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (v *Version) UnmarshalText(text []byte) error {
	var b [16]byte
	if len(text) != 2*len(b) {
		return errBadVersion
	}
	if _, err := hex.Decode(b[:], text); err != nil {
		return errBadVersion
	}
	*v = FromBytes(b)
	return nil
}

// Bytes returns a big-endian encoding of v that sorts in version order.
func (v Version) Bytes() (b [16]byte) {
	v.Put(b[:])
	return b
}

// Put writes the result of Bytes to the first 16 bytes of b.
func (v Version) Put(b []byte) {
	binary.BigEndian.PutUint64(b, v.Time)
	binary.BigEndian.PutUint64(b[8:], v.Incarnation)
}

var errBadVersion = errors.New("peercache: invalid version: must be 32 hexadecimal digits")

// FromBytes is the inverse of Version.Bytes.
func FromBytes(b [16]byte) Version {
	return Version{binary.BigEndian.Uint64(b[:8]), binary.BigEndian.Uint64(b[8:])}
}

// Later returns the greater of two versions.
func Later(a, b Version) Version {
	if a.Compare(b) < 0 {
		return b
	}
	return a
}

// An Order determines which of two entries for a key is newer. For a write,
// both fields are the write's version. For a fill (a loaded value), Write is
// the version of the last write before the load, and Load is the time at which
// the load started. [OfRefresh] and [Version.Successor] describe the exceptions.
type Order struct{ Write, Load Version }

// IsWrite reports whether o belongs to a written entry rather than a loaded
// value.
func (o Order) IsWrite() bool { return o.Write == o.Load }

// Compare returns -1 if o is older than p, 0 if they are equal, and +1 if o is
// newer. It compares the Write fields first and then the Load fields.
func (o Order) Compare(p Order) int {
	if c := o.Write.Compare(p.Write); c != 0 {
		return c
	}
	return o.Load.Compare(p.Load)
}

// CoveredBy reports whether o is at or below the watermark, in which case the
// entry must be rejected. The zero watermark covers no entry.
func (o Order) CoveredBy(watermark Version) bool {
	return !watermark.IsZero() && o.Compare(OfWrite(watermark)) <= 0
}

// Latest returns the later of the Write and Load timestamps.
func (o Order) Latest() uint64 { return max(o.Write.Time, o.Load.Time) }

// OfWrite returns the Order of a write with the given version.
func OfWrite(timestamp Version) Order { return Order{timestamp, timestamp} }

// OfRefresh returns the Order of a value that a Refresh began to load at the
// given version. The value outranks all earlier writes, as a new write would.
// Its Write field has no incarnation, which marks it as a loaded value.
func OfRefresh(start Version) Order { return Order{Version{Time: start.Time}, start} }

// IsRefresh reports whether o is a result of OfRefresh.
func (o Order) IsRefresh() bool { return o == OfRefresh(o.Load) }

// Successor returns the lowest version above v. A loaded value that replaces
// another value takes the successor of that value's Write version. It thereby
// leaves a GC watermark above the old value, but outranks no later write.
func (v Version) Successor() Version { return Version{v.Time, v.Incarnation + 1} }

// IsFromWrite reports whether the Write version v has the timestamp of a write
// or a Clear, and not the timestamp of a Refresh. A Refresh uses incarnation 0,
// and each Successor adds 1. A member's incarnation has a time in its high bits,
// so it is at least 1<<32.
func (v Version) IsFromWrite() bool { return v.Incarnation >= 1<<32 }
