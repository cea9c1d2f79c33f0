package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"
)

// ErrMessage indicates a malformed message body. Every error returned by a
// Reader wraps it.
var ErrMessage = errors.New("wire: malformed message")

// Reader decodes a message body. Errors are sticky: after the first one, all
// reads return zero values, and Err and End return that error. A successful
// read allocates only for the strings that it returns. A Reader is not safe for
// concurrent use.
type Reader struct {
	b   []byte
	err error
}

// NewReader returns a Reader that decodes b. The slices returned by Bytes and
// Rest alias b.
func NewReader(b []byte) Reader { return Reader{b: b} }

// Err returns the first decoding error, or nil.
func (r *Reader) Err() error { return r.err }

// End is like Err, but also treats unread trailing bytes as an error.
func (r *Reader) End() error {
	if r.err == nil && len(r.b) > 0 {
		r.Fail(fmt.Sprintf("%d trailing bytes", len(r.b)))
	}
	return r.err
}

// Fail records a validation error found by the caller, unless an error is
// already recorded.
func (r *Reader) Fail(reason string) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s", ErrMessage, reason)
	}
	r.b = nil
}

// Len returns the number of unread bytes.
func (r *Reader) Len() int { return len(r.b) }

// take consumes and returns the next n bytes. If fewer remain, it records an
// error and returns nil.
func (r *Reader) take(n int) []byte {
	if n > len(r.b) {
		r.failTruncated()
		return nil
	}
	b := r.b[:n:n]
	r.b = r.b[n:]
	return b
}

func (r *Reader) failTruncated() { r.Fail("unexpected end of data") }

// Uvarint reads a value encoded by [AppendUvarint].
func (r *Reader) Uvarint() uint64 {
	v, n := binary.Uvarint(r.b)
	if n <= 0 {
		r.failVarint(n)
		return 0
	}
	r.b = r.b[n:]
	return v
}

// failVarint records the error for an invalid varint. n is the byte count
// returned by binary.Uvarint or binary.Varint.
func (r *Reader) failVarint(n int) {
	if n == 0 {
		r.failTruncated()
		return
	}
	r.Fail("varint overflows 64 bits")
}

// Uint64 reads a value encoded by [AppendUint64].
func (r *Reader) Uint64() uint64 {
	if b := r.take(8); b != nil {
		return binary.BigEndian.Uint64(b)
	}
	return 0
}

// Uint32 reads a value encoded by [AppendUint32].
func (r *Reader) Uint32() uint32 {
	if b := r.take(4); b != nil {
		return binary.BigEndian.Uint32(b)
	}
	return 0
}

// Uint16 reads a value encoded by [AppendUint16].
func (r *Reader) Uint16() uint16 {
	if b := r.take(2); b != nil {
		return binary.BigEndian.Uint16(b)
	}
	return 0
}

// Byte reads a single byte.
func (r *Reader) Byte() byte {
	if b := r.take(1); b != nil {
		return b[0]
	}
	return 0
}

// Bool reads a value encoded by [AppendBool]. A byte other than 0 or 1 is an
// error.
func (r *Reader) Bool() bool {
	b := r.Byte()
	if b > 1 {
		r.Fail("invalid boolean")
	}
	return b == 1
}

// Bytes reads a value encoded by [AppendBytes]. A length above max is an error.
// The result aliases the Reader's buffer and has no spare capacity, so
// appending to it is safe.
func (r *Reader) Bytes(max int) []byte {
	n := r.Uvarint()
	if n > uint64(max) {
		r.Fail(fmt.Sprintf("length %d exceeds limit of %d", n, max))
		return nil
	}
	return r.take(int(n))
}

// String reads a value encoded by [AppendString]. A length above max is an
// error.
func (r *Reader) String(max int) string { return string(r.Bytes(max)) }

// Duration reads a value encoded by [AppendDuration].
func (r *Reader) Duration() time.Duration {
	v, n := binary.Varint(r.b)
	if n <= 0 {
		r.failVarint(n)
		return 0
	}
	r.b = r.b[n:]
	return time.Duration(v)
}

// Count reads an element count encoded by [AppendUvarint]. Each element
// occupies at least size bytes, and size must be positive. It is an error if
// the count exceeds max or the elements cannot fit in the remaining data, so
// the result is safe to pass to make.
func (r *Reader) Count(max, size int) int {
	n := r.Uvarint()
	if n > uint64(max) {
		r.Fail(fmt.Sprintf("element count %d exceeds limit of %d", n, max))
		return 0
	}
	if n > uint64(len(r.b)/size) {
		r.failTruncated()
		return 0
	}
	return int(n)
}

// Rest consumes and returns all remaining bytes. The result aliases the
// Reader's buffer.
func (r *Reader) Rest() []byte { return r.take(len(r.b)) }
