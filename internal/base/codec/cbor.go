package codec

import (
	"encoding/binary"
	"errors"
	"math"
	"unicode/utf8"
)

// This file reads and writes the items of CBOR (RFC 8949). It knows nothing about Go
// types. The default codec maps values to items as follows:
//
//	nil of any type    null
//	struct             map by Go field name, without the fields that are zero
//	protobuf message   map by Go field name, with the fields that are set; see message.go
//	string             text, or bytes if it is not valid UTF-8
//	time               tagTime; see time.go
//	marshal methods    text, bytes or tagJSON, depending on the form
//	pointer            its target; in tagPointer if the target is null or a tagPointer
//	interface          its value; in tagTyped unless naturalType gives its type

// The major types, which are the top three bits of the first byte of an item.
const (
	majorUint byte = iota << 5
	majorNegative
	majorBytes
	majorText
	majorArray
	majorMap
	majorTag
	majorMask
)

// The first bytes of the simple items.
const (
	itemFalse   byte = 0xf4
	itemTrue    byte = 0xf5
	itemNull    byte = 0xf6
	itemFloat32 byte = 0xfa
	itemFloat64 byte = 0xfb
)

// The encodings of the tags, all of which are registered with IANA.
const (
	tagTyped   = "\xd8\x1b\x82" // 27, with the head of an array of a type name and a value
	tagJSON    = "\xd9\x01\x06" // 262, embedded JSON
	tagTime    = "\xd9\x03\xe9" // 1001, extended time
	tagPointer = "\xd9\x56\x52" // 22098, indirection
)

var errMalformed = errors.New("malformed CBOR")

// appendHead appends the head of an item. n is its value, length or number of elements.
func appendHead(b []byte, major byte, n uint64) []byte {
	switch {
	case n < 24:
		return append(b, major|byte(n))
	case n <= math.MaxUint8:
		return append(b, major|24, byte(n))
	case n <= math.MaxUint16:
		return append(b, major|25, byte(n>>8), byte(n))
	case n <= math.MaxUint32:
		return binary.BigEndian.AppendUint32(append(b, major|26), uint32(n))
	}
	return binary.BigEndian.AppendUint64(append(b, major|27), n)
}

func appendInt(b []byte, n int64) []byte {
	if n < 0 {
		return appendHead(b, majorNegative, uint64(^n))
	}
	return appendHead(b, majorUint, uint64(n))
}

func appendBytes(b []byte, major byte, data []byte) []byte {
	return append(appendHead(b, major, uint64(len(data))), data...)
}

func appendString(b []byte, s string) []byte {
	if len(s) < 24 && isASCII(s) { // Most strings are short.
		return append(append(b, majorText|byte(len(s))), s...)
	}
	major := majorText
	if !utf8.ValidString(s) {
		major = majorBytes
	}
	return append(appendHead(b, major, uint64(len(s))), s...)
}

func isASCII(s string) bool {
	var all byte
	for i := range len(s) {
		all |= s[i]
	}
	return all < utf8.RuneSelf
}

func hasPrefix(b []byte, prefix string) bool {
	return len(b) >= len(prefix) && string(b[:len(prefix)]) == prefix
}

// A reader reads items of definite length. After malformed input it sets failed, and
// returns only nulls.
type reader struct {
	data   []byte
	pos    int
	failed bool
	inKey  bool // whether the current item is part of a map key
	// budget is the number of elements that arrays and maps may still announce. Every
	// element takes a byte, so the allocations for corrupt input are proportional to
	// its length.
	budget uint64
}

func newReader(data []byte) reader { return reader{data: data, budget: uint64(len(data))} }

func (r *reader) fail() {
	r.failed = true
	r.pos = len(r.data)
}

// isDone reports whether all data has been read without an error.
func (r *reader) isDone() bool { return !r.failed && r.pos == len(r.data) }

// accept consumes prefix if it is next.
func (r *reader) accept(prefix string) bool {
	if !hasPrefix(r.data[r.pos:], prefix) {
		return false
	}
	r.pos += len(prefix)
	return true
}

// peek returns the first byte of the next item.
func (r *reader) peek() byte {
	if r.pos == len(r.data) {
		r.failed = true
		return itemNull
	}
	return r.data[r.pos]
}

// take consumes n bytes. The result refers to the reader's data.
func (r *reader) take(n uint64) []byte {
	if n > uint64(len(r.data)-r.pos) {
		r.fail()
		return nil
	}
	start := r.pos
	r.pos += int(n)
	return r.data[start:r.pos:r.pos]
}

// head reads the first byte of an item and its argument.
func (r *reader) head() (first byte, n uint64) {
	first = r.peek()
	r.take(1)
	n = uint64(first &^ majorMask)
	switch {
	case n > 27:
		r.fail()
	case n >= 24:
		argument := r.take(1 << (n - 24))
		n = 0
		for _, b := range argument {
			n = n<<8 | uint64(b)
		}
	}
	if major := first & majorMask; major == majorArray || major == majorMap {
		if n > r.budget {
			r.fail()
		}
		r.budget -= min(n, r.budget)
	}
	if r.failed {
		return itemNull, 0
	}
	return first, n
}

// text reads a text or byte string. The result refers to the reader's data.
func (r *reader) text() []byte {
	if length := r.peek() - majorText; length < 24 { // Most strings are short.
		r.pos++
		return r.take(uint64(length))
	}
	first, n := r.head()
	if !isString(first) {
		r.fail()
	}
	return r.take(n)
}

func (r *reader) int() int64 {
	n, ok := intOf(r.head())
	if !ok {
		r.fail()
	}
	return n
}

// skip consumes an item with all of its elements.
func (r *reader) skip() {
	for pending := uint64(1); pending > 0 && !r.failed; pending-- {
		switch first, n := r.head(); first & majorMask {
		case majorBytes, majorText:
			r.take(n)
		case majorArray:
			pending += n
		case majorMap:
			pending += 2 * n
		case majorTag:
			pending++
		}
	}
}

func isString(first byte) bool { return first&majorMask == majorText || first&majorMask == majorBytes }

// intOf returns the integer with the given head, and reports whether it is an int64.
func intOf(first byte, n uint64) (int64, bool) {
	if first&majorMask == majorNegative {
		return ^int64(n), n <= math.MaxInt64
	}
	return int64(n), first&majorMask == majorUint && n <= math.MaxInt64
}

// floatOf returns the number with the given head, and reports whether it is a number.
func floatOf(first byte, n uint64) (float64, bool) {
	switch {
	case first&majorMask == majorUint:
		return float64(n), true
	case first&majorMask == majorNegative:
		return -1 - float64(n), true
	case first == itemFloat32:
		return float64(math.Float32frombits(uint32(n))), true
	}
	return math.Float64frombits(n), first == itemFloat64
}
