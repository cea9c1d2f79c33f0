package wire

import (
	"encoding/binary"
	"fmt"
	"time"
)

// MaxFields bounds the bytes of all fields of one frame.
const MaxFields = 1024

// Tags of the fields. The highest bit says that a receiver must know the tag.
const (
	tagDeadline = 1 // remaining time, microseconds, uint64
	tagDigest   = 2 // digest of the sender's table, uint64
	tagClock    = 3 // the sender's clock, uint64
	tagOpID     = 4 // id shared by all attempts of one operation, uint64
	tagEpoch    = 5 // reserved
	tagTrace    = 6 // the trace that the request belongs to, at most MaxTrace bytes
	tagBodySize = 7 // bytes of a body that follows in chunks, uint64; critical
	tagLoad     = 8 // requests that the sender is working on, uint64
	tagChain    = 9 // loads for which the request is made, 8 bytes each, at most MaxChain bytes

	tagCritical = 0x80
)

// MaxChain bounds the bytes of Fields.Chain.
const MaxChain = 512

// MaxTrace bounds the bytes of Fields.Trace.
const MaxTrace = 256

const fieldSize = 2 + 8 // a tag, a size and eight bytes

// Fields are a frame's optional header fields. Zero means absent, for each.
type Fields struct {
	// Deadline is the time that was left when the frame was written. On the
	// wire it is in microseconds, rounded up; a negative one is sent as 1.
	Deadline time.Duration
	// Digest is the digest of the sender's table.
	Digest uint64
	// Clock is the sender's clock.
	Clock uint64
	// Operation is the id that all attempts of one operation share.
	OpID uint64
	// BodySize announces a body of so many bytes that follows in chunks. It is
	// critical: a receiver that does not know it must not take the empty body
	// for real.
	BodySize uint64
	// Load is how many requests the sender is working on, and one.
	Load uint64
	// Chain names the loads for which the request is made, 8 bytes each. It has at
	// most MaxChain bytes; more are not sent.
	Chain string
	// Trace says to which trace the request belongs, as the program's tracer puts it.
	// What has more than MaxTrace bytes is not sent, and is skipped.
	Trace string
}

// maxDeadline is the longest deadline that is taken from the wire.
const maxDeadline = uint64(1<<63-1) / uint64(time.Microsecond)

// micros returns d as it goes on the wire: at least 1, so that a deadline that
// has passed is not taken for none.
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

// size returns the bytes that f takes.
func (f *Fields) size() int {
	n := 0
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
	if len(f.Chain) > 0 {
		n += len(f.appendChain(nil))
	}
	if f.hasTrace() {
		n += len(f.appendTrace(nil))
	}
	return n
}

// append appends f to dst. The deadline comes first: PatchDeadline finds it.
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
	if len(f.Chain) > 0 {
		dst = f.appendChain(dst)
	}
	if f.hasTrace() {
		dst = f.appendTrace(dst)
	}
	return dst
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

// parse reads all of b into f.
func (f *Fields) parse(b []byte) error {
	var seen [4]uint64 // a bit per tag
	for len(b) > 0 {
		tag := b[0]
		if bit := uint64(1) << (tag & 63); seen[tag>>6]&bit != 0 {
			return fmt.Errorf("%w: field %d twice", ErrMalformed, tag)
		} else {
			seen[tag>>6] |= bit
		}
		n, k := binary.Uvarint(b[1:])
		if k <= 0 || n > uint64(len(b)-1-k) {
			return fmt.Errorf("%w: field %d is cut short", ErrMalformed, tag)
		}
		value := b[1+k : 1+k+int(n)]
		b = b[1+k+int(n):]

		var v uint64
		switch tag &^ tagCritical {
		case tagDeadline, tagDigest, tagClock, tagOpID, tagBodySize, tagLoad:
			if len(value) != 8 {
				return fmt.Errorf("%w: field %d has %d bytes, not 8", ErrMalformed, tag, len(value))
			}
			v = binary.BigEndian.Uint64(value)
		case tagChain:
			if len(value)%8 != 0 || len(value) > MaxChain {
				return fmt.Errorf("%w: field %d has %d bytes", ErrMalformed, tag, len(value))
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
		case tagChain:
			f.Chain = string(value)
		case tagTrace:
			if len(value) <= MaxTrace {
				f.Trace = string(value)
			}
		default:
			if tag&tagCritical != 0 {
				return &CriticalError{Tag: tag}
			}
		}
	}
	return nil
}

// PatchDeadline rewrites the deadline of the encoded frame that frame begins
// with, which must have been appended with a Deadline. It is for frames that
// wait between being encoded and being written.
func PatchDeadline(frame []byte, remaining time.Duration) {
	binary.BigEndian.PutUint64(frame[HeaderSize+2:], micros(remaining))
}
