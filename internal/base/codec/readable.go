package codec

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strconv"
	"time"
)

// maxKeyDepth limits the nesting of a map key in Readable. A key is quoted, which can
// double the length of the keys inside it.
const maxKeyDepth = 4

// Readable returns a value as JSON if the default codec has written it as CBOR, and
// returns data otherwise. It needs no Go type. The JSON is for people, and cannot be
// decoded as the original value.
func Readable(codecName string, data []byte) []byte {
	if codecName != NameOf(CBORID) {
		return data
	}
	r := newReader(data)
	text := r.appendJSON(nil, 2*maxDepth)
	if r.isDone() {
		return text
	}
	return data
}

func appendQuoted(b []byte, s string) []byte {
	quoted, _ := json.Marshal(s) // cannot fail
	return append(b, quoted...)
}

// appendJSON converts the next item, which may be nested up to the given depth.
func (r *reader) appendJSON(b []byte, depth int) []byte {
	switch {
	case depth < 0:
		r.fail()
	case r.accept(tagTime):
		return appendQuoted(b, r.time().Format(time.RFC3339Nano))
	case r.accept(tagTyped):
		r.skip()
		return r.appendJSON(b, depth-1)
	case r.accept(tagPointer):
		return r.appendJSON(b, depth-1)
	case r.accept(tagJSON):
		if text := r.text(); json.Valid(text) {
			return append(b, bytes.TrimSpace(text)...)
		}
		r.fail()
	}
	first, n := r.head()
	switch first & majorMask {
	case majorText:
		return appendQuoted(b, string(r.take(n)))
	case majorBytes:
		return appendQuoted(b, base64.StdEncoding.EncodeToString(r.take(n)))
	case majorArray:
		return append(r.appendElements(append(b, '['), n, false, depth-1), ']')
	case majorMap:
		return append(r.appendElements(append(b, '{'), n, true, depth-1), '}')
	default:
		return r.appendScalar(b, first, n)
	}
}

// appendElements converts the n elements of an array or a map.
func (r *reader) appendElements(b []byte, n uint64, hasKeys bool, depth int) []byte {
	for i := uint64(0); i < n && !r.failed; i++ {
		if i > 0 {
			b = append(b, ',')
		}
		if hasKeys {
			key := r.appendJSON(nil, min(depth, maxKeyDepth))
			if key[0] != '"' {
				key = appendQuoted(nil, string(key))
			}
			b = append(append(b, key...), ':')
		}
		b = r.appendJSON(b, depth)
	}
	return b
}

// appendScalar converts the number, boolean or null with the given head.
func (r *reader) appendScalar(b []byte, first byte, n uint64) []byte {
	integer, isInt := intOf(first, n)
	number, isNumber := floatOf(first, n)
	switch {
	case first&majorMask == majorUint:
		return strconv.AppendUint(b, n, 10)
	case isInt:
		return strconv.AppendInt(b, integer, 10)
	case isNumber:
		text, err := json.Marshal(number)
		if first == itemFloat32 {
			text, err = json.Marshal(float32(number))
		}
		if err != nil { // JSON has no NaN or infinity.
			return appendQuoted(b, fmt.Sprint(number))
		}
		return append(b, text...)
	case first == itemFalse || first == itemTrue:
		return strconv.AppendBool(b, first == itemTrue)
	case first != itemNull:
		r.fail()
	}
	return append(b, "null"...)
}
