// Package version has the stamps that tell which of two states of a key is the later
// one, the clock that makes them, and the marks that tell which writes the holder of a
// shard has applied. It knows no time but that which its clock is given.
package version

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
)

// A Version says which state of a key a value is: each write has a greater one
// than the writes before it. Versions are comparable with == and totally
// ordered. The zero Version is that of an absent key.
//
// A version is a reading of a hybrid logical clock (Kulkarni et al., "Logical
// Physical Clocks", 2014) and the incarnation of the member that made it.
type Version struct {
	Time        uint64 // 48 bits of milliseconds since 1970, 16 bits of a counter
	Incarnation uint64
}

// IsZero reports whether v is the zero Version.
func (v Version) IsZero() bool { return v == Version{} }

// Compare returns -1, 0 or +1 as v is before, equal to or after w.
func (v Version) Compare(w Version) int {
	switch {
	case v == w:
		return 0
	case v.Time < w.Time || v.Time == w.Time && v.Incarnation < w.Incarnation:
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

// MarshalText implements [encoding.TextMarshaler]. The text is fit for an
// HTTP ETag.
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

// Bytes returns the version as bytes that compare as versions do.
func (v Version) Bytes() (b [16]byte) {
	v.Put(b[:])
	return b
}

// Put writes the 16 bytes that Bytes returns.
func (v Version) Put(b []byte) {
	binary.BigEndian.PutUint64(b, v.Time)
	binary.BigEndian.PutUint64(b[8:], v.Incarnation)
}

var errBadVersion = errors.New("peercache: a version has 32 hexadecimal digits")

// FromBytes returns the version that bytes was called on.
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

// Order is what an entry is compared by: first by the write that it is or
// follows, then, among the fills after one write, by when their load began.
// Of a write both are its stamp.
type Order struct{ Write, Load Version }

// IsWrite reports whether the entry is a write, and not a fill.
func (o Order) IsWrite() bool { return o.Write == o.Load }

// Compare returns -1, 0 or 1: by the write first, then by the value.
func (o Order) Compare(p Order) int {
	if c := o.Write.Compare(p.Write); c != 0 {
		return c
	}
	return o.Load.Compare(p.Load)
}

// Under reports whether a floor keeps an entry out. The zero floor keeps nothing out.
func (o Order) CoveredBy(watermark Version) bool { return !watermark.IsZero() && o.Compare(OfWrite(watermark)) <= 0 }

// Latest returns the greater of the two times.
func (o Order) Latest() uint64 { return max(o.Write.Time, o.Load.Time) }

// OfWrite returns the order of a write with that stamp.
func OfWrite(timestamp Version) Order { return Order{timestamp, timestamp} }
