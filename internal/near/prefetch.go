package near

import (
	"unsafe"

	"github.com/peercache/peercache/internal/prefetch"
)

// Prefetch tells that a key is about to be forgotten, so that the wait for its bucket and its change counter is over by then.
func (n *Cache[V]) Prefetch(key string) {
	mixed := mixHash(n.Hash(key))
	if t := n.tables[mixed>>58].Load(); t != nil {
		prefetch.ToRead(uintptr(unsafe.Pointer(t.bucket(mixed))))
	}
	if s := n.stripes[mixed>>58].Load(); s != nil {
		prefetch.ToWrite(uintptr(unsafe.Pointer(s.change(mixed))))
	}
}
