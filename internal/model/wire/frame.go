package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// HeaderSize is the size of a frame's fixed header, which excludes the fields
// and the body.
const HeaderSize = 16

// MaxCall is the largest call ID. Call IDs have 56 bits.
const MaxCall = 1<<56 - 1

// MaxOverhead is the maximum size of a frame excluding its body.
const MaxOverhead = HeaderSize + MaxFields

const (
	lengthSize = 4
	minLength  = HeaderSize - lengthSize
)

// Errors returned when reading frames. After any error except ErrCritical, the
// rest of the stream cannot be read.
var (
	// ErrMalformed indicates that the data is not a valid frame.
	ErrMalformed = errors.New("wire: malformed frame")
	// ErrTooLarge indicates that a frame's declared length exceeds the reader's
	// limit.
	ErrTooLarge = errors.New("wire: frame too large")
	// ErrCritical indicates that a frame is well formed but has an unknown
	// critical field. Later frames can still be read. A *CriticalError matches
	// it.
	ErrCritical = errors.New("wire: unknown critical field")
)

// CriticalError reports the tag of an unknown critical field.
type CriticalError struct{ Tag byte }

func (e *CriticalError) Error() string { return fmt.Sprintf("%v %d", ErrCritical, e.Tag) }

// Is reports whether target is ErrCritical.
func (e *CriticalError) Is(target error) bool { return target == ErrCritical }

// Header holds every part of a frame except the body.
type Header struct {
	Kind   Kind
	Code   uint8
	Flags  Flags
	Call   uint64 // at most MaxCall
	Fields Fields
}

// Frame is a decoded frame. Body aliases the buffer that the frame was parsed
// from and is valid only until that buffer is reused.
type Frame struct {
	Header
	Body []byte
}

// Size returns the encoded size of a frame with header h and a body of the
// given length.
func Size(h *Header, body int) int { return HeaderSize + h.Fields.size() + body }

// AppendFrame appends to dst a frame whose body is the concatenation of body
// and tail. The caller must ensure that the frame is within the receiver's size
// limit and that h.Call is at most MaxCall.
func AppendFrame(dst []byte, h *Header, body, tail []byte) []byte {
	dst = AppendHeader(dst, h, len(body)+len(tail))
	dst = append(dst, body...)
	return append(dst, tail...)
}

// AppendHeader appends a frame's header and fields to dst. The caller must
// follow them with a body of size bytes.
func AppendHeader(dst []byte, h *Header, size int) []byte {
	fields := h.Fields.size()
	var b [HeaderSize]byte
	length := uint64(minLength + fields + size)
	binary.BigEndian.PutUint64(b[0:], length<<32|uint64(h.Kind)<<24|uint64(h.Code)<<16|uint64(fields))
	binary.BigEndian.PutUint64(b[8:], uint64(h.Flags)<<56|h.Call&MaxCall)
	dst = append(dst, b[:]...)
	if fields > 0 {
		dst = h.Fields.append(dst)
	}
	return dst
}

// Void changes the kind of the encoded frame at the start of frame to KindVoid,
// so that the receiver skips it. Senders use it to withdraw a queued frame.
func Void(frame []byte) { frame[4] = byte(KindVoid) }

// Parse decodes the frame at the start of b into f and returns the frame's
// size. It returns 0 and a nil error if b holds only part of the frame, and
// [ErrTooLarge] if the frame is larger than max. After [ErrCritical], size and
// f are valid except for f.Fields.
func Parse(b []byte, max int, f *Frame) (size int, err error) {
	size, err = frameSize(b, max)
	if err != nil || size == 0 || len(b) < size {
		return 0, err
	}
	return parse(b, size, f)
}

// parse decodes the frame of the given size at the start of b. The body in b
// may be incomplete.
func parse(b []byte, size int, f *Frame) (int, error) {
	w0 := binary.BigEndian.Uint64(b)
	w1 := binary.BigEndian.Uint64(b[8:])
	f.Kind = Kind(w0 >> 24)
	f.Code = uint8(w0 >> 16)
	f.Flags = Flags(w1 >> 56)
	f.Call = w1 & MaxCall
	f.Fields = Fields{}
	fields := int(w0 & 0xffff)
	if !f.Kind.Valid() {
		return 0, fmt.Errorf("%w: unknown %v", ErrMalformed, f.Kind)
	}
	if fields > MaxFields || fields > size-HeaderSize {
		return 0, fmt.Errorf("%w: invalid fields size %d in a %d-byte frame", ErrMalformed, fields, size)
	}
	if len(b) < HeaderSize+fields {
		return 0, nil
	}
	end := min(size, len(b))
	f.Body = b[HeaderSize+fields : end : end]
	if fields > 0 {
		err := f.Fields.parse(b[HeaderSize : HeaderSize+fields])
		if err != nil && !errors.Is(err, ErrCritical) {
			return 0, err
		}
		return size, err
	}
	return size, nil
}

// frameSize returns the size of the frame at the start of b, or 0 if b is too
// short to contain the length.
func frameSize(b []byte, max int) (int, error) {
	if len(b) < lengthSize {
		return 0, nil
	}
	n := binary.BigEndian.Uint32(b)
	if n < minLength {
		return 0, fmt.Errorf("%w: invalid length %d", ErrMalformed, n)
	}
	if uint64(n)+lengthSize > uint64(max) {
		return 0, fmt.Errorf("%w: %d bytes, limit is %d", ErrTooLarge, uint64(n)+lengthSize, max)
	}
	return int(n) + lengthSize, nil
}
