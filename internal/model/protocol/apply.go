package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// An Item is an entry in the body of OpApply.
type Item struct {
	Cache, Key string
	Op         uint64 // 0: not a write
	Number     uint64 // which of its stamper's writes and fills of the shard it is; 0: not known
	Entry      Entry
}

// AppendApply begins the body of OpApply: whether it goes to a former owner, and how
// many items follow.
func AppendApply(b []byte, former bool, count int) []byte {
	return wire.AppendUvarint(wire.AppendBool(b, former), uint64(count))
}

// ReadApply returns a reader of the items.
func ReadApply(body []byte) (r wire.Reader, former bool, count int) {
	r = wire.NewReader(body)
	former, count = r.Bool(), r.Count(MaxBatchItems, 20)
	return r, former, count
}

// What is above an item, in the reply to OpApply. The numbers are fixed for ever.
const (
	AboveFloor   uint8 = iota // a floor or a stage
	AboveEntry                // an entry
	AboveAfterIt              // any of them, and the item was there before it
)

// A Refused is an item of OpApply that was not applied, in the reply.
type Refused struct {
	Item  int   // by its place in the request
	Above uint8 // what stands in the way, such as AboveEntry
	By    version.Order
}

// AppendRefused appends the reply to an OpApply or OpFloor.
func AppendRefused(b []byte, refused []Refused) []byte {
	b = wire.AppendUvarint(b, uint64(len(refused)))
	for _, f := range refused {
		b = wire.AppendUvarint(b, uint64(f.Item))
		b = wire.AppendByte(b, f.Above)
		b = appendOrder(b, f.By)
	}
	return b
}

// ReadRefused reads the reply to a request with so many items.
func ReadRefused(body []byte, items int) ([]Refused, error) {
	r := wire.NewReader(body)
	refused := make([]Refused, r.Count(items, 19))
	for i := range refused {
		refused[i] = Refused{int(min(r.Uvarint(), 1<<32)), r.Byte(), readOrder(&r)}
		if refused[i].Item >= items {
			r.Fail("item that was not sent")
		}
	}
	return refused, r.End()
}
