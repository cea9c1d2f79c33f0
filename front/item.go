package front

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"time"

	"github.com/peercache/peercache"
)

// An Item is the value type of a cache that is served by a [Server]. Go code
// can read and write the same items directly through the cache. Flags can be
// left zero unless the application's memcached clients use them.
type Item struct {
	Value []byte // Value is the data stored by the client.
	// Flags holds memcached's opaque client flags. It is 0 for items written
	// through the Redis protocol or HTTP.
	Flags uint32

	lease lease
}

// A lease is the per-item state with which memcached's meta commands choose one
// client to recompute a stale or missing item. It is stored with the value, so
// it is shared by the whole cluster.
type lease struct {
	state     uint8  // bit set of leaseStale, leaseWon and leaseBinary
	casUnique uint64 // explicit CAS unique, or 0 to derive it from the version
}

const (
	leaseStale  = 1 << iota // the item has been marked as stale
	leaseWon                // a client has won the right to recache the item
	leaseBinary             // the client sent the key in base64
)

// Bits of the header byte of an encoded item. These bits indicate which
// optional fields follow. The low bits of the header hold the lease state.
const (
	headerHasFlags  = 1 << 6
	headerHasCAS    = 1 << 7
	headerLeaseMask = leaseStale | leaseWon | leaseBinary
)

// Codec is the [peercache.Codec] for [Item] values. An encoded item consists of
// a header byte, the flags, an explicit memcached CAS unique, and the value.
// The flags and the CAS unique are omitted when they are zero. The zero Codec
// is ready to use.
type Codec struct{}

var _ peercache.Codec[Item] = Codec{}

// Append appends the encoded item to dst and returns the extended slice. The
// error is always nil.
func (Codec) Append(dst []byte, it Item) ([]byte, error) {
	head := it.lease.state
	if it.Flags != 0 {
		head |= headerHasFlags
	}
	if it.lease.casUnique != 0 {
		head |= headerHasCAS
	}
	if dst == nil {
		dst = make([]byte, 0, 1+4+8+len(it.Value))
	}
	dst = append(dst, head)
	if it.Flags != 0 {
		dst = binary.BigEndian.AppendUint32(dst, it.Flags)
	}
	if it.lease.casUnique != 0 {
		dst = binary.BigEndian.AppendUint64(dst, it.lease.casUnique)
	}
	return append(dst, it.Value...), nil
}

var errMalformedItem = errors.New("front: malformed item encoding")

// Decode decodes an item that was encoded by [Codec.Append], or returns an
// error if data is malformed. The item does not share memory with data.
func (Codec) Decode(data []byte) (it Item, err error) {
	if len(data) == 0 {
		return it, errMalformedItem
	}
	head := data[0]
	it.lease.state = head & headerLeaseMask
	data = data[1:]
	if head&headerHasFlags != 0 {
		if len(data) < 4 {
			return Item{}, errMalformedItem
		}
		it.Flags, data = binary.BigEndian.Uint32(data), data[4:]
	}
	if head&headerHasCAS != 0 {
		if len(data) < 8 {
			return Item{}, errMalformedItem
		}
		it.lease.casUnique, data = binary.BigEndian.Uint64(data), data[8:]
	}
	if head&^(headerLeaseMask|headerHasFlags|headerHasCAS) != 0 {
		return Item{}, errMalformedItem
	}
	it.Value = make([]byte, len(data))
	copy(it.Value, data)
	return it, nil
}

// casUniqueOf returns the CAS unique (memcached's compare-and-swap token) for
// version v of an item. If the item stores an explicit CAS unique, that value
// is returned. Otherwise the result is the version's timestamp, which increases
// with every write.
func casUniqueOf(it *Item, v peercache.Version) uint64 {
	if it.lease.casUnique != 0 {
		return it.lease.casUnique
	}
	return timestampOf(v)
}

// timestampOf returns the hybrid logical clock timestamp of v: Unix
// milliseconds in the upper 48 bits and a counter in the lower 16 bits.
func timestampOf(v peercache.Version) uint64 {
	var text [32]byte
	var raw [16]byte
	digits, _ := v.AppendText(text[:0]) // AppendText and hex.Decode cannot fail here.
	hex.Decode(raw[:], digits)
	if raw[0] >= 0x80 { // version of a Linearizable cache; see peercache.Version.String
		return binary.BigEndian.Uint64(raw[8:])
	}
	return binary.BigEndian.Uint64(raw[:8])
}

// timeOf returns the wall-clock time at which version v was written.
func timeOf(v peercache.Version) time.Time { return time.UnixMilli(int64(timestampOf(v) >> 16)) }
