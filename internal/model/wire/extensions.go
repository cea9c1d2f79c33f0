package wire

import (
	"encoding/binary"
	"fmt"
)

// Extensions is a list of encoded fields that this build does not know. A newer
// build can add such fields to a frame or to a record (an entry, a write or the
// group state). Older builds keep them and pass them on unchanged. The zero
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
