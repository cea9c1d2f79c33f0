package wire

import (
	"encoding/binary"
	"time"
)

// The Append functions encode message bodies, and a Reader decodes the values
// in the same order. Like the built-in append, each function returns the
// extended buffer.

// AppendUvarint appends v as an unsigned varint of 1 to 10 bytes.
func AppendUvarint(dst []byte, v uint64) []byte { return binary.AppendUvarint(dst, v) }

// AppendUint64 appends v as 8 big-endian bytes.
func AppendUint64(dst []byte, v uint64) []byte { return binary.BigEndian.AppendUint64(dst, v) }

// AppendUint32 appends v as 4 big-endian bytes.
func AppendUint32(dst []byte, v uint32) []byte { return binary.BigEndian.AppendUint32(dst, v) }

// AppendUint16 appends v as 2 big-endian bytes.
func AppendUint16(dst []byte, v uint16) []byte { return binary.BigEndian.AppendUint16(dst, v) }

// AppendByte appends the byte v.
func AppendByte(dst []byte, v byte) []byte { return append(dst, v) }

// AppendBool appends one byte: 1 for true or 0 for false.
func AppendBool(dst []byte, v bool) []byte {
	if v {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// AppendBytes appends v, prefixed with its length as a uvarint. Nil and empty
// slices have the same encoding.
func AppendBytes(dst, v []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(v))), v...)
}

// AppendString appends v, prefixed with its length as a uvarint.
func AppendString(dst []byte, v string) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(v))), v...)
}

// AppendDuration appends v as a signed varint of 1 to 10 bytes.
func AppendDuration(dst []byte, v time.Duration) []byte {
	return binary.AppendVarint(dst, int64(v))
}
