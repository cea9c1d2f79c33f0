package protocol

import (
	"errors"
	"strconv"
	"time"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/model/wire"
)

// A Modifier is the part of a write that lets the primary derive the new value from the
// current value, or that orders the write among contending writes. Both engines use it.
// The zero value belongs to a write that carries its own value.
type Modifier struct {
	Touch     bool // whether to keep the value, and change only its lifetime
	Increment bool // whether to add Delta to the value
	Delta     int64
	Turn      Turn
	// Fingerprint is set only if the write requires the key to be absent. An entry that
	// the fingerprint rejects then counts as absent.
	Fingerprint Fingerprint
}

// A Turn asks the primary to keep other read-modify-writes of the key waiting if this
// conditional write conflicts, so that its retry succeeds.
type Turn struct {
	ID    uint64        // shared by a write and its retries, or 0 for no turn
	Limit time.Duration // time that the retry may take to arrive
}

// MaxCombined is the maximum number of calls that share one write, and of increments
// that a primary sums.
const MaxCombined = 1 << 10

// A Counter is the result of an increment.
type Counter struct {
	Value int64
	TTL   time.Duration // remaining time to live, or 0 for no expiry
}

// Errors of an increment, which has then changed nothing.
var (
	ErrOverflow   = errors.New("peercache: increment would overflow an int64")
	errNotCounter = errors.New("peercache: cannot increment a value that is not an int64")
)

// DerivesValue reports whether the primary must call Apply.
func (m *Modifier) DerivesValue() bool { return m.Touch || m.Increment }

// Apply returns the codec ID and the value that replace the given value. exists is
// false if the key has no value.
func (m *Modifier) Apply(exists bool, codecID uint16, value []byte) (uint16, []byte, error) {
	if m.Touch && !exists {
		return 0, nil, ErrNotFound
	} else if m.Touch {
		return codecID, value, nil
	}
	var old int64
	if exists {
		old, exists = ParseCounter(codecID, value)
		if !exists {
			return 0, nil, errNotCounter
		}
	}
	sum := old + m.Delta
	if sum < old != (m.Delta < 0) {
		return 0, nil, ErrOverflow
	}
	return codec.JSONID, strconv.AppendInt(nil, sum, 10), nil
}

// ParseCounter decodes an int64 in the format of the default codec.
func ParseCounter(codecID uint16, value []byte) (n int64, ok bool) {
	if codecID != codec.JSONID || len(value) > len("-9223372036854775808") {
		return 0, false
	}
	n, err := strconv.ParseInt(string(value), 10, 64)
	return n, err == nil
}

func appendModifier(b []byte, m *Modifier) []byte {
	b = wire.AppendUvarint(wire.AppendBool(wire.AppendBool(b, m.Touch), m.Increment), uint64(m.Delta))
	b = wire.AppendDuration(wire.AppendUvarint(b, m.Turn.ID), m.Turn.Limit)
	return wire.AppendUvarint(b, uint64(m.Fingerprint))
}

func readModifier(r *wire.Reader) Modifier {
	return Modifier{
		r.Bool(), r.Bool(), int64(r.Uvarint()), Turn{r.Uvarint(), readLifetime(r)}, Fingerprint(r.Uvarint()),
	}
}

// Append appends the wire encoding of c.
func (c Counter) Append(b []byte) []byte {
	return wire.AppendDuration(wire.AppendUvarint(b, uint64(c.Value)), c.TTL)
}

// ReadCounter decodes a Counter.
func ReadCounter(r *wire.Reader) Counter { return Counter{int64(r.Uvarint()), readLifetime(r)} }
