package wire

import (
	"strings"
	"unsafe"
)

// Room returns an empty slice with room for n bytes. Unlike make it does not clear them, which takes a
// good part of the time in which a large body is read. So only bytes that were written since may be read.
func AllocUninitialized(n int) []byte {
	var b strings.Builder // which alone gives such memory
	b.Grow(max(n, 1))
	b.WriteByte(0)
	return unsafe.Slice(unsafe.StringData(b.String()), b.Cap())[:0:n]
}
