package near

import (
	"unsafe"

	"github.com/peercache/peercache/internal/prefetch"
)

// Prefetch starts to load the bucket and the change counter of a key. A write calls it early, since Forget needs both.
func (n *Index) Prefetch(key string) {
	mixed := mixHash(n.Hash(key))
	if t := n.tables[mixed>>58].Load(); t != nil {
		prefetch.ToRead(uintptr(unsafe.Pointer(t.bucket(mixed))))
	}
	if s := n.stripes[mixed>>58].Load(); s != nil {
		prefetch.ToWrite(uintptr(unsafe.Pointer(s.change(mixed))))
	}
}
