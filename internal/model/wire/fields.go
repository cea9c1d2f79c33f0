package wire

import (
	"encoding/binary"
	"fmt"
	"time"
)

// MaxFields is the maximum total size, in bytes, of a frame's fields. The known
// fields need less than 1,024 bytes, so a relay can always add them to the
// extensions that it passes on.
const MaxFields = 1024 + MaxFrameExtensions

// Field tags. The high bit (tagCritical) marks a field that the receiver must
// understand.
const (
	tagDeadline = 1  // uint64: remaining time in microseconds
	tagDigest   = 2  // uint64: digest of the sender's routing table
	tagClock    = 3  // uint64: the sender's clock
	tagOpID     = 4  // uint64: idempotency key
	tagEpoch    = 5  // reserved
	tagTrace    = 6  // trace context, at most MaxTrace bytes
	tagBodySize = 7  // uint64, critical: size of a chunked body
	tagLoad     = 8  // uint64: the sender's in-flight requests plus one
	tagChain    = 9  // 8-byte IDs of the enclosing loader calls, at most MaxChain bytes
	tagTagSeq   = 10 // uint64: sequence number in the sender's tag table

	tagCritical = 0x80
)

// MaxChain is the maximum length of Fields.Chain in bytes.
const MaxChain = 512

// MaxTrace is the maximum length of Fields.Trace in bytes.
const MaxTrace = 256

const fieldSize = 2 + 8 // encoded size of a uint64 field: tag, size and value

// Fields holds a frame's optional header fields. A field with the zero value is
// not sent.
type Fields struct {
	// Deadline is the time remaining when the frame was written. It is encoded
	// in microseconds, rounded up. A negative value is sent as one microsecond.
	Deadline time.Duration
	// Digest is the digest of the sender's routing table.
	Digest uint64
	// Clock is a reading of the sender's hybrid logical clock.
	Clock uint64
	// OpID is the idempotency key shared by all attempts of an operation.
	OpID uint64
	// BodySize is the size of a body that follows in chunks. The field is
	// critical, so that a receiver without chunk support does not mistake the
	// frame's empty body for the real one.
	BodySize uint64
	// Load is the number of requests that the sender is serving, plus one to
	// distinguish an idle sender from an absent field.
	Load uint64
	// TagSeq is the sequence number up to which the requester must merge the sender's
	// table of deleted cache tags. In a reply to OpCompare, it covers all caches. In a reply
	// to OpQueryKeys, or to an OpGet for the sender's own copy, it covers the requested cache.
	TagSeq uint64
	// Chain lists the 8-byte IDs of the loader calls that led to this request.
	// It is truncated to MaxChain bytes when sent.
	Chain string
	// Trace is the request's trace context, as encoded by the application's
	// tracer. A value longer than MaxTrace bytes is omitted by the sender and
	// ignored by the receiver.
	Trace string
	// Extensions holds the unknown fields, at most MaxFrameExtensions bytes.
	Extensions Extensions
}

// maxDeadline is the largest deadline, in microseconds, that fits in a
// time.Duration. Larger received values are clamped.
const maxDeadline = uint64(1<<63-1) / uint64(time.Microsecond)

// micros converts d to microseconds, rounding up. The result is at least 1, so
// that an expired deadline is not mistaken for no deadline.
func micros(d time.Duration) uint64 {
	if d <= 0 {
		return 1
	}
	us := uint64(d / time.Microsecond)
	if d%time.Microsecond != 0 {
		us++
	}
	return us
}

// size returns the encoded size of f in bytes.
func (f *Fields) size() int {
	n := len(f.Extensions)
	if f.Deadline != 0 {
		n += fieldSize
	}
	if f.Digest != 0 {
		n += fieldSize
	}
	if f.Clock != 0 {
		n += fieldSize
	}
	if f.OpID != 0 {
		n += fieldSize
	}
	if f.BodySize != 0 {
		n += fieldSize
	}
	if f.Load != 0 {
		n += fieldSize
	}
	if f.TagSeq != 0 {
		n += fieldSize
	}
	if len(f.Chain) > 0 {
		n += len(f.appendChain(nil))
	}
	if f.hasTrace() {
		n += len(f.appendTrace(nil))
	}
	return n
}

// append appends the encoding of f to dst. The deadline must come first,
// because PatchDeadline expects it at a fixed offset.
func (f *Fields) append(dst []byte) []byte {
	if f.Deadline != 0 {
		dst = appendField(dst, tagDeadline, micros(f.Deadline))
	}
	if f.Digest != 0 {
		dst = appendField(dst, tagDigest, f.Digest)
	}
	if f.Clock != 0 {
		dst = appendField(dst, tagClock, f.Clock)
	}
	if f.OpID != 0 {
		dst = appendField(dst, tagOpID, f.OpID)
	}
	if f.BodySize != 0 {
		dst = appendField(dst, tagBodySize|tagCritical, f.BodySize)
	}
	if f.Load != 0 {
		dst = appendField(dst, tagLoad, f.Load)
	}
	if f.TagSeq != 0 {
		dst = appendField(dst, tagTagSeq, f.TagSeq)
	}
	if len(f.Chain) > 0 {
		dst = f.appendChain(dst)
	}
	if f.hasTrace() {
		dst = f.appendTrace(dst)
	}
	return append(dst, f.Extensions...)
}

func (f *Fields) appendChain(dst []byte) []byte {
	chain := f.Chain[:min(len(f.Chain), MaxChain)]
	return append(binary.AppendUvarint(append(dst, tagChain), uint64(len(chain))), chain...)
}

func (f *Fields) hasTrace() bool { return len(f.Trace) > 0 && len(f.Trace) <= MaxTrace }

func (f *Fields) appendTrace(dst []byte) []byte {
	return append(binary.AppendUvarint(append(dst, tagTrace), uint64(len(f.Trace))), f.Trace...)
}

func appendField(dst []byte, tag byte, v uint64) []byte {
	return binary.BigEndian.AppendUint64(append(dst, tag, 8), v)
}

// parse decodes all the fields in b into f.
func (f *Fields) parse(b []byte) error {
	var seen [4]uint64 // bit set of the tags seen so far
	for len(b) > 0 {
		tag := b[0]
		if bit := uint64(1) << (tag & 63); seen[tag>>6]&bit != 0 {
			return fmt.Errorf("%w: duplicate field %d", ErrMalformed, tag)
		} else {
			seen[tag>>6] |= bit
		}
		value, rest, ok := cutField(b)
		if !ok {
			return fmt.Errorf("%w: field %d is truncated", ErrMalformed, tag)
		}
		field := b[:len(b)-len(rest)]
		b = rest

		var v uint64
		switch tag &^ tagCritical {
		case tagDeadline, tagDigest, tagClock, tagOpID, tagBodySize, tagLoad, tagTagSeq:
			if len(value) != 8 {
				return fmt.Errorf("%w: field %d has length %d, want 8", ErrMalformed, tag, len(value))
			}
			v = binary.BigEndian.Uint64(value)
		case tagChain:
			if len(value)%8 != 0 || len(value) > MaxChain {
				return fmt.Errorf("%w: field %d has invalid length %d", ErrMalformed, tag, len(value))
			}
		}
		switch tag &^ tagCritical {
		case tagDeadline:
			f.Deadline = time.Duration(min(v, maxDeadline)) * time.Microsecond
		case tagDigest:
			f.Digest = v
		case tagClock:
			f.Clock = v
		case tagOpID:
			f.OpID = v
		case tagBodySize:
			f.BodySize = v
		case tagLoad:
			f.Load = v
		case tagTagSeq:
			f.TagSeq = v
		case tagChain:
			f.Chain = string(value)
		case tagTrace:
			if len(value) <= MaxTrace {
				f.Trace = string(value)
			}
		default:
			if IsCritical(tag) {
				return &CriticalError{Tag: tag}
			}
			f.Extensions += Extensions(field)
			if len(f.Extensions) > MaxFrameExtensions {
				return fmt.Errorf("%w: unknown fields exceed %d bytes", ErrMalformed, MaxFrameExtensions)
			}
		}
	}
	return nil
}

// PatchDeadline overwrites the deadline of the encoded frame at the start of
// frame, which must have been encoded with a non-zero Deadline. Senders use it
// to account for the time that a frame spent in a queue.
func PatchDeadline(frame []byte, remaining time.Duration) {
	binary.BigEndian.PutUint64(frame[HeaderSize+2:], micros(remaining))
}
