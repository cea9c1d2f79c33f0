package wire

import (
	"encoding/binary"
	"fmt"
)

// Extensions is a list of optional, encoded fields of a frame or a record (an
// entry, a write or the consensus group's state). A build keeps the fields that it does not
// know and passes them on unchanged, so a newer build can add fields. The zero
// value is the empty list.
//
// Each field consists of a tag byte, a uvarint length and a value. The list never
// has a critical field, because decoders reject unknown critical fields.
type Extensions string

// Limits on the encoded size of Extensions, in bytes.
const (
	MaxFrameExtensions  = 1024
	MaxRecordExtensions = 255
)

// IsCritical reports whether a tag marks a field that a receiver must not ignore.
func IsCritical(tag byte) bool { return tag&tagCritical != 0 }

// cutField splits off the first field of b, which must not be empty. It reports
// false if the field is truncated.
func cutField(b []byte) (value, rest []byte, ok bool) {
	n, k := binary.Uvarint(b[1:])
	if k <= 0 || n > uint64(len(b)-1-k) {
		return nil, nil, false
	}
	return b[1+k : 1+k+int(n)], b[1+k+int(n):], true
}

// Get returns the value of the field with the given tag, or "" if there is no such
// field. It does not allocate.
func (x Extensions) Get(tag byte) string {
	for b := []byte(x); len(b) > 0; {
		value, rest, _ := cutField(b)
		end := len(x) - len(rest)
		if b[0] == tag {
			return string(x[end-len(value) : end])
		}
		b = rest
	}
	return ""
}

// Cut returns the value of the field with the given tag, and the list of the other
// fields. If there is no such field, it returns nil and x.
func (x Extensions) Cut(tag byte) (value []byte, others Extensions) {
	for b := []byte(x); len(b) > 0; {
		value, rest, _ := cutField(b)
		if b[0] == tag {
			return value, x[:len(x)-len(b)] + x[len(x)-len(rest):]
		}
		b = rest
	}
	return nil, x
}

// With returns a copy of a record's extensions in which the field with the given
// tag has the given value. The field is omitted if the value is empty, or if the
// list would exceed MaxRecordExtensions.
func (x Extensions) With(tag byte, value []byte) Extensions {
	_, x = x.Cut(tag)
	if len(value) == 0 {
		return x
	}
	field := AppendBytes([]byte{tag}, value)
	if len(x)+len(field) > MaxRecordExtensions {
		return x
	}
	return x + Extensions(field)
}

// AppendExtensions appends the extensions of a record, prefixed with their size.
func AppendExtensions(dst []byte, x Extensions) []byte { return AppendString(dst, string(x)) }

// Extensions reads a value encoded by [AppendExtensions]. A critical field is an
// error.
func (r *Reader) Extensions() Extensions {
	all := r.Bytes(MaxRecordExtensions)
	for b := all; len(b) > 0; {
		_, rest, ok := cutField(b)
		if !ok {
			r.Fail(fmt.Sprintf("field %d is truncated", b[0]))
			return ""
		}
		if IsCritical(b[0]) {
			r.Fail(fmt.Sprintf("unknown critical field %d", b[0]))
			return ""
		}
		b = rest
	}
	return Extensions(all)
}
