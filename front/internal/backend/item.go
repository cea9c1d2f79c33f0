package backend

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"time"

	"github.com/peercache/peercache"
)

// An Item is a cached value. Package front declares and documents an identical type.
type Item = struct {
	Value []byte // data stored by the client
	Flags uint32 // memcached's opaque client flags
	Lease MetaState
}

// NewItem returns an item with the given meta state.
func NewItem(value []byte, flags uint32, meta MetaState) Item { return Item{value, flags, meta} }

// A MetaState is the per-item state with which memcached's meta commands choose one
// client to recompute a stale or missing item. It is stored with the value, so
// it is shared by the whole cluster.
type MetaState = struct {
	State     uint8  // bit set of MetaStale, MetaWon and MetaBinaryKey
	CASUnique uint64 // explicit CAS unique, or 0 to derive it from the version
}

// The bits of MetaState.State.
const (
	MetaStale     = 1 << iota // the item has been marked as stale
	MetaWon                   // a client has won the right to recache the item
	MetaBinaryKey             // the client sent the key in base64
)

// Bits of the header byte of an encoded item. These bits indicate which
// optional fields follow. The low bits of the header hold MetaState.State.
const (
	headerHasFlags = 1 << 6
	headerHasCAS   = 1 << 7
	headerMetaMask = MetaStale | MetaWon | MetaBinaryKey
)

// AppendItem appends the encoded item to dst and returns the extended slice.
func AppendItem(dst []byte, it Item) []byte {
	head := it.Lease.State & headerMetaMask
	if it.Flags != 0 {
		head |= headerHasFlags
	}
	if it.Lease.CASUnique != 0 {
		head |= headerHasCAS
	}
	if dst == nil {
		dst = make([]byte, 0, 1+4+8+len(it.Value))
	}
	dst = append(dst, head)
	if it.Flags != 0 {
		dst = binary.BigEndian.AppendUint32(dst, it.Flags)
	}
	if it.Lease.CASUnique != 0 {
		dst = binary.BigEndian.AppendUint64(dst, it.Lease.CASUnique)
	}
	return append(dst, it.Value...)
}

var errMalformedItem = errors.New("front: malformed item encoding")

// DecodeItem decodes an item that was encoded by AppendItem, or returns an
// error if data is malformed. The item does not share memory with data.
func DecodeItem(data []byte) (it Item, err error) {
	if len(data) == 0 {
		return it, errMalformedItem
	}
	head := data[0]
	it.Lease.State = head & headerMetaMask
	data = data[1:]
	if head&headerHasFlags != 0 {
		if len(data) < 4 {
			return Item{}, errMalformedItem
		}
		it.Flags = binary.BigEndian.Uint32(data)
		data = data[4:]
	}
	if head&headerHasCAS != 0 {
		if len(data) < 8 {
			return Item{}, errMalformedItem
		}
		it.Lease.CASUnique = binary.BigEndian.Uint64(data)
		data = data[8:]
	}
	if head&^(headerMetaMask|headerHasFlags|headerHasCAS) != 0 {
		return Item{}, errMalformedItem
	}
	it.Value = make([]byte, len(data))
	copy(it.Value, data)
	return it, nil
}

// CASUniqueOf returns the CAS unique (memcached's compare-and-swap token) for
// version v of an item. If the item stores an explicit CAS unique, that value
// is returned. Otherwise the result is the version's timestamp, which increases
// with every write.
func CASUniqueOf(it *Item, v peercache.Version) uint64 {
	if it.Lease.CASUnique != 0 {
		return it.Lease.CASUnique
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

// timeOf returns the time at which version v was written, by the cluster's logical clock.
func timeOf(v peercache.Version) time.Time { return time.UnixMilli(int64(timestampOf(v) >> 16)) }
