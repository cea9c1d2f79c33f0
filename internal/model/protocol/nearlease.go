package protocol

import (
	"time"
	"unsafe"

	"github.com/peercache/peercache/internal/model/wire"
)

// A Grant is a near-copy lease: a primary's promise to invalidate the near copies
// of a holder. It accompanies a leased entry, and is the reply to an
// OpRenewNearLease. The zero Grant means that no lease was granted.
type Grant struct {
	// Subscription is the number of the holder's subscription on the primary.
	Subscription uint64
	// Duration is how long the holder may serve the copies of the subscription,
	// counted from before it sent the request.
	Duration time.Duration
	// Epoch grows whenever the primary changes the set of subscriptions that an aggregator
	// may renew. It is 0 in a short lease, and positive otherwise.
	Epoch uint64
}

// MaxGrantBytes is the maximum encoded size of a Grant.
const MaxGrantBytes = 30

// Append appends the encoding of g.
func (g Grant) Append(b []byte) []byte {
	return wire.AppendUvarint(wire.AppendDuration(wire.AppendUvarint(b, g.Subscription), g.Duration), g.Epoch)
}

// ReadGrant decodes a Grant.
func ReadGrant(r *wire.Reader) Grant { return Grant{r.Uvarint(), r.Duration(), r.Uvarint()} }

// EncodeRenewNearLease returns the body of an OpRenewNearLease. An
// OpNearLeaseSummary has the same body, with the version of the holder's summary
// in place of the subscription.
func EncodeRenewNearLease(subscription uint64) []byte { return wire.AppendUvarint(nil, subscription) }

// ReadRenewNearLease decodes the body of an OpRenewNearLease.
func ReadRenewNearLease(body []byte) (subscription uint64, err error) {
	r := wire.NewReader(body)
	subscription = r.Uvarint()
	return subscription, r.End()
}

// EncodePollNearLeases returns the body of an OpPollNearLeases, which lists the
// holders whose leases are not renewed. The reply is a Grant without a
// subscription.
func EncodePollNearLeases(excluded []uint64) []byte { return appendIncarnations(nil, excluded) }

// ReadPollNearLeases decodes the body of an OpPollNearLeases.
func ReadPollNearLeases(body []byte) (excluded []uint64, err error) {
	r := wire.NewReader(body)
	excluded = readIncarnations(&r)
	return excluded, r.End()
}

// A NearLeaseSummary is the reply to an OpNearLeaseSummary. It updates the holder's table of
// the grantors' epochs, and renews each subscription whose epoch is in that table.
type NearLeaseSummary struct {
	Duration time.Duration // as in a Grant
	Version  uint64        // of the updated table
	Complete bool          // whether Changes replaces the table
	Changes  []GrantorEpoch
}

// A GrantorEpoch is a row of a NearLeaseSummary. Epoch 0 renews no subscription.
type GrantorEpoch struct{ Grantor, Epoch uint64 }

// Append appends the encoding of s.
func (s NearLeaseSummary) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUvarint(wire.AppendDuration(b, s.Duration), s.Version), s.Complete)
	b = wire.AppendUvarint(b, uint64(len(s.Changes)))
	for _, c := range s.Changes {
		b = wire.AppendUvarint(wire.AppendUint64(b, c.Grantor), c.Epoch)
	}
	return b
}

// ReadNearLeaseSummary decodes a NearLeaseSummary.
func ReadNearLeaseSummary(body []byte) (NearLeaseSummary, error) {
	r := wire.NewReader(body)
	s := NearLeaseSummary{Duration: r.Duration(), Version: r.Uvarint(), Complete: r.Bool()}
	for range r.Count(MaxBatchItems, 9) {
		s.Changes = append(s.Changes, GrantorEpoch{r.Uint64(), r.Uvarint()})
	}
	return s, r.End()
}

// An Invalidation tells a holder to drop its near copy of a key.
type Invalidation struct {
	Cache string
	Key   string
	// All is set if the holder must drop its copies of all keys of the cache.
	// Key is then empty.
	All bool
}

// MaxUpdateBytes is the size of the largest value that an update carries.
const MaxUpdateBytes = 2 << 10

// MaxUpdateHeadBytes is an upper bound on the encoded size of an update's entry,
// excluding the bytes of its value.
const MaxUpdateHeadBytes = 48

// FitsUpdate reports whether an update may carry e. The entry must be a small
// written value, and its near copies must need nothing but an expiry time.
func (e *Entry) FitsUpdate() bool {
	isWrittenValue := e.Order.IsWrite() && e.IsValue() && e.Flags&FlagOmitted == 0
	return isWrittenValue && e.Meta == nil && e.Idle == 0 && e.ValueLen() <= MaxUpdateBytes
}

// An InvalidateItem is one item of an OpInvalidate.
type InvalidateItem struct {
	Invalidation
	// Entry, if not empty, makes the item an update. It is the key's new entry, as
	// encoded by [EntryCodec.AppendEntry], and may replace the holder's copy.
	Entry []byte
}

// Size returns an upper bound on the encoded size of the item in bytes.
func (it InvalidateItem) Size() int { return 8 + len(it.Cache) + len(it.Key) + len(it.Entry) }

// EncodeInvalidations returns the body of an OpInvalidate.
func EncodeInvalidations(items []InvalidateItem) []byte {
	size := 3
	for _, it := range items {
		size += it.Size()
	}
	b := wire.AppendUvarint(make([]byte, 0, size), uint64(len(items)))
	for _, it := range items {
		b = wire.AppendString(b, it.Cache)
		b = wire.AppendString(b, it.Key)
		b = wire.AppendBool(b, it.All)
		b = wire.AppendBytes(b, it.Entry)
	}
	return b
}

// ReadInvalidations decodes the body of an OpInvalidate. All fields of the items,
// including the strings, alias body.
func ReadInvalidations(body []byte) ([]InvalidateItem, error) {
	r := wire.NewReader(body)
	items := make([]InvalidateItem, r.Count(MaxBatchItems, 4))
	for i := range items {
		it := &items[i]
		it.Cache = aliasString(r.Bytes(MaxCacheName))
		it.Key = aliasString(r.Bytes(MaxKeyBytes))
		it.All = r.Bool()
		it.Entry = r.Bytes(MaxUpdateHeadBytes + MaxUpdateBytes)
	}
	return items, r.End()
}

func aliasString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

// AppendDeclined appends to the reply to an OpInvalidate. The reply lists the
// indexes of the updates that the holder has not kept, and is empty if there are
// none.
func AppendDeclined(reply []byte, index int) []byte { return wire.AppendUvarint(reply, uint64(index)) }

// ReadDeclined decodes the reply to an OpInvalidate that had count items.
func ReadDeclined(reply []byte, count int) (indexes []int, err error) {
	r := wire.NewReader(reply)
	for r.Len() > 0 && r.Err() == nil {
		index := r.Uvarint()
		if index >= uint64(count) || len(indexes) == count {
			r.Fail("declined update out of range")
		}
		indexes = append(indexes, int(index))
	}
	if err := r.End(); err != nil {
		return nil, err
	}
	return indexes, nil
}
