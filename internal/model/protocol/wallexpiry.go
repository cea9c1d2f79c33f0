package protocol

import (
	"encoding/binary"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// fieldWallExpiry is the tag of the extension field that holds an entry's wall
// expiry: the absolute time that the writer has chosen as the end of the TTL. The
// field has the Unix seconds as a varint, and the nanoseconds as a uvarint.
//
// An entry expires by each owner's monotonic clock, and the latency of the write
// shifts that time. The wall expiry lets all members report the same time. It has no
// effect on when the entry expires.
const fieldWallExpiry = 1

// WallExpiryField returns the extensions of a write whose TTL ends at t.
func WallExpiryField(t time.Time) wire.Extensions {
	value := binary.AppendVarint(make([]byte, 0, 2*binary.MaxVarintLen64), t.Unix())
	return wire.Extensions("").With(fieldWallExpiry, binary.AppendUvarint(value, uint64(t.Nanosecond())))
}

// InheritWallExpiry returns x with the wall expiry of src, or without a wall expiry if
// src has none. Call it whenever a write keeps the TTL of an existing entry or of an
// earlier combined write.
func InheritWallExpiry(x, src wire.Extensions) wire.Extensions {
	value, _ := src.Cut(fieldWallExpiry)
	return x.With(fieldWallExpiry, value)
}

// WallExpiry returns the time that the writer passed to WithExpiry. It reports false if
// there is no such time, or if the idle TTL ends first.
func (e *Entry) WallExpiry() (t time.Time, ok bool) {
	value, _ := e.Extensions().Cut(fieldWallExpiry)
	seconds, n := binary.Varint(value)
	if n <= 0 || e.FreshUntil() != e.EndOfTTL() {
		return time.Time{}, false
	}
	nanoseconds, _ := binary.Uvarint(value[n:])
	return time.Unix(seconds, int64(nanoseconds)), true
}
