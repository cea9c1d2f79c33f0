package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// An ApplyItem is one replicated entry in the body of an OpApply.
type ApplyItem struct {
	Cache, Key string
	OpID       uint64 // idempotency key of the write, or 0 if the entry is not a write
	// Seq is the entry's sequence number, or 0 if the number is unknown. The
	// member that first stored the entry numbers its writes and loaded values
	// consecutively within each shard.
	Seq   uint64
	Entry Entry
	// Base is the version of the entry that has the omitted value of a Touch. It is sent
	// only if IsBareTouch is true.
	Base version.Version
	// Summed lists the operation IDs of the further increments that the entry includes.
	Summed []uint64
}

// IsBareTouch reports whether the item is a Touch that is sent without its value.
func (it *ApplyItem) IsBareTouch() bool {
	return it.Entry.Flags&(FlagTouched|FlagOmitted) == FlagTouched|FlagOmitted
}

// An ApplyHeader precedes the items of an OpApply.
type ApplyHeader struct {
	// PreviousOwner is set if the receiver is not a write replica of the items' shards.
	PreviousOwner bool
	// Table lists the members of the sender's current table. It is empty in a request to
	// a write replica.
	Table []uint64
}

// AppendApply appends the header of an OpApply body. The caller must then
// append the number of items given by count.
func AppendApply(b []byte, h ApplyHeader, count int) []byte {
	return wire.AppendUvarint(appendIncarnations(wire.AppendBool(b, h.PreviousOwner), h.Table), uint64(count))
}

// ReadApply decodes the header of an OpApply body and returns a reader
// positioned at the first item.
func ReadApply(body []byte) (r wire.Reader, h ApplyHeader, count int) {
	r = wire.NewReader(body)
	h = ApplyHeader{r.Bool(), readIncarnations(&r)}
	count = r.Count(MaxBatchItems, 20)
	return r, h, count
}

// Reasons for rejecting an item of an OpApply. The values are part of the wire
// format and must not change.
const (
	// RejectedByWatermark means that a watermark covers the item, or that the
	// receiver can no longer tell whether one of the item's tags was deleted. The
	// receiver then has no older value of the key either.
	RejectedByWatermark uint8 = iota
	// RejectedByEntry means that the stored entry is newer than the item.
	RejectedByEntry
	// RejectedSuperseded means that the receiver applied the item earlier, but
	// the item has since been superseded by a newer entry, watermark or
	// prepared write.
	RejectedSuperseded
	// RejectedByPreparedWrite means that another primary has prepared a newer
	// conditional write. The receiver keeps its older value if that write fails.
	RejectedByPreparedWrite
)

// A Rejection describes an item of an OpApply that the receiver did not apply.
type Rejection struct {
	Item   int   // index of the item in the request
	Reason uint8 // one of the Rejected constants
	By     version.Order
}

// AppendRejections appends the reply to an OpApply or OpWatermark.
func AppendRejections(b []byte, rejections []Rejection) []byte {
	b = wire.AppendUvarint(b, uint64(len(rejections)))
	for _, f := range rejections {
		b = wire.AppendUvarint(b, uint64(f.Item))
		b = wire.AppendByte(b, f.Reason)
		b = appendOrder(b, f.By)
	}
	return b
}

// ReadRejections decodes the reply to an OpApply or OpWatermark that carried
// the given number of items.
func ReadRejections(body []byte, items int) ([]Rejection, error) {
	r := wire.NewReader(body)
	rejections := make([]Rejection, r.Count(items, 19))
	for i := range rejections {
		rejections[i] = Rejection{int(min(r.Uvarint(), 1<<32)), r.Byte(), readOrder(&r)}
		if rejections[i].Item >= items {
			r.Fail("rejected item index out of range")
		}
	}
	return rejections, r.End()
}
