package front

import (
	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
)

// An Item is the value type of a cache that is served by a [Server]. Go code
// can read and write the same items directly through the cache.
type Item = struct {
	// Value is the data that the client has stored.
	Value []byte
	// Flags holds memcached's opaque client flags. It is 0 for items written
	// through the Redis protocol or HTTP.
	Flags uint32
	// Lease is the state of memcached's meta commands, which choose one client to
	// recompute an item. Leave it zero in a new item.
	Lease struct {
		State     uint8  // whether the item is stale or is being recomputed
		CASUnique uint64 // explicit CAS unique, or 0 to derive it from the version
	}
}

// Codec is the [peercache.Codec] for [Item] values. An encoded item consists of
// a header byte, the flags, an explicit memcached CAS unique, and the value.
// The flags and the CAS unique are omitted when they are zero. The zero Codec
// is ready to use.
type Codec struct{}

var _ peercache.Codec[Item] = Codec{}

// Append appends the encoded item to dst and returns the extended slice. The
// error is always nil.
func (Codec) Append(dst []byte, it Item) ([]byte, error) { return backend.AppendItem(dst, it), nil }

// Decode decodes an item that was encoded by [Codec.Append], or returns an
// error if data is malformed. The item does not share memory with data.
func (Codec) Decode(data []byte) (Item, error) { return backend.DecodeItem(data) }
