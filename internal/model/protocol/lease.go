package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// A Grant is a primary's promise to invalidate the near copies of a holder. It
// accompanies a leased entry, and is the reply to an OpRenewLease. The zero
// Grant means that no lease was granted.
type Grant struct {
	// Subscription is the number of the holder's subscription on the primary.
	Subscription uint64
	// Duration is how long the holder may serve the copies of the subscription,
	// counted from before it sent the request.
	Duration time.Duration
}

// MaxGrantBytes is the maximum encoded size of a Grant.
const MaxGrantBytes = 20

// Append appends the encoding of g.
func (g Grant) Append(b []byte) []byte {
	return wire.AppendDuration(wire.AppendUvarint(b, g.Subscription), g.Duration)
}

// ReadGrant decodes a Grant.
func ReadGrant(r *wire.Reader) Grant { return Grant{r.Uvarint(), r.Duration()} }

// EncodeRenewLease returns the body of an OpRenewLease.
func EncodeRenewLease(subscription uint64) []byte { return wire.AppendUvarint(nil, subscription) }

// ReadRenewLease decodes the body of an OpRenewLease.
func ReadRenewLease(body []byte) (subscription uint64, err error) {
	r := wire.NewReader(body)
	subscription = r.Uvarint()
	return subscription, r.End()
}

// An Invalidation tells a holder to drop its near copy of a key.
type Invalidation struct {
	Cache string
	Key   string
	// All is set if the holder must drop its copies of all keys of the cache.
	// Key is then empty.
	All bool
}

// Size returns an upper bound on the encoded size of inv in bytes.
func (inv Invalidation) Size() int { return 6 + len(inv.Cache) + len(inv.Key) }

// EncodeInvalidations returns the body of an OpInvalidate.
func EncodeInvalidations(list []Invalidation) []byte {
	size := 3
	for _, inv := range list {
		size += inv.Size()
	}
	b := wire.AppendUvarint(make([]byte, 0, size), uint64(len(list)))
	for _, inv := range list {
		b = wire.AppendString(b, inv.Cache)
		b = wire.AppendString(b, inv.Key)
		b = wire.AppendBool(b, inv.All)
	}
	return b
}

// ReadInvalidations decodes the body of an OpInvalidate.
func ReadInvalidations(body []byte) ([]Invalidation, error) {
	r := wire.NewReader(body)
	list := make([]Invalidation, r.Count(MaxBatchItems, 3))
	for i := range list {
		list[i] = Invalidation{Cache: r.String(MaxCacheName), Key: r.String(MaxKeyBytes), All: r.Bool()}
	}
	return list, r.End()
}
