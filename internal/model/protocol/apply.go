package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// An Item is an entry in the body of OpApply.
type ApplyItem struct {
	Cache, Key string
	OpID       uint64 // 0: not a write
	Seq        uint64 // which of its stamper's writes and fills of the shard it is; 0: not known
	Entry      Entry
}

// AppendApply begins the body of OpApply: whether it goes to a former owner, and how
// many items follow.
func AppendApply(b []byte, previousOwner bool, count int) []byte {
	return wire.AppendUvarint(wire.AppendBool(b, previousOwner), uint64(count))
}

// ReadApply returns a reader of the items.
func ReadApply(body []byte) (r wire.Reader, previousOwner bool, count int) {
	r = wire.NewReader(body)
	previousOwner, count = r.Bool(), r.Count(MaxBatchItems, 20)
	return r, previousOwner, count
}

// What is above an item, in the reply to OpApply. The numbers are fixed for ever.
const (
	RejectedByWatermark uint8 = iota // a floor or a stage
	RejectedByEntry                  // an entry
	RejectedSuperseded               // any of them, and the item was there before it
)

// A Refused is an item of OpApply that was not applied, in the reply.
type Rejection struct {
	Item   int   // by its place in the request
	Reason uint8 // what stands in the way, such as AboveEntry
	By     version.Order
}

// AppendRefused appends the reply to an OpApply or OpFloor.
func AppendRejections(b []byte, rejections []Rejection) []byte {
	b = wire.AppendUvarint(b, uint64(len(rejections)))
	for _, f := range rejections {
		b = wire.AppendUvarint(b, uint64(f.Item))
		b = wire.AppendByte(b, f.Reason)
		b = appendOrder(b, f.By)
	}
	return b
}

// ReadRefused reads the reply to a request with so many items.
func ReadRejections(body []byte, items int) ([]Rejection, error) {
	r := wire.NewReader(body)
	rejections := make([]Rejection, r.Count(items, 19))
	for i := range rejections {
		rejections[i] = Rejection{int(min(r.Uvarint(), 1<<32)), r.Byte(), readOrder(&r)}
		if rejections[i].Item >= items {
			r.Fail("item that was not sent")
		}
	}
	return rejections, r.End()
}
