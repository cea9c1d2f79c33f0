package wire

import (
	"strings"
	"unsafe"
)

// AllocUninitialized returns an empty slice with capacity n. Unlike make, it
// does not zero the memory, which would account for much of the time needed to
// read a large body. The caller must not read bytes that it has not written.
func AllocUninitialized(n int) []byte {
	var b strings.Builder // the only standard way to get unzeroed memory
	b.Grow(max(n, 1))
	b.WriteByte(0)
	return unsafe.Slice(unsafe.StringData(b.String()), b.Cap())[:0:n]
}
