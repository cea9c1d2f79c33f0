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
	// Epoch is positive, and grows whenever the primary ends a subscription, unless
	// the holder has announced that it is leaving.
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

// EncodeRenewLease returns the body of an OpRenewLease. An OpLeaseSummary has the
// same body, with the version of the holder's summary as the number.
func EncodeRenewLease(subscription uint64) []byte { return wire.AppendUvarint(nil, subscription) }

// ReadRenewLease decodes the body of an OpRenewLease.
func ReadRenewLease(body []byte) (subscription uint64, err error) {
	r := wire.NewReader(body)
	subscription = r.Uvarint()
	return subscription, r.End()
}

// EncodePollLeases returns the body of an OpPollLeases, which lists the holders whose
// leases are not renewed. The reply is a Grant without a subscription.
func EncodePollLeases(excluded []uint64) []byte { return appendIncarnations(nil, excluded) }

// ReadPollLeases decodes the body of an OpPollLeases.
func ReadPollLeases(body []byte) (excluded []uint64, err error) {
	r := wire.NewReader(body)
	excluded = readIncarnations(&r)
	return excluded, r.End()
}

// A LeaseSummary is the reply to an OpLeaseSummary. It updates the holder's table of
// the grantors' epochs, and renews each subscription whose epoch is in that table.
type LeaseSummary struct {
	Duration time.Duration // as in a Grant
	Version  uint64        // of the updated table
	Complete bool          // whether Changes replaces the table
	Changes  []GrantorEpoch
}

// A GrantorEpoch is a row of a LeaseSummary. Epoch 0 renews no subscription.
type GrantorEpoch struct{ Grantor, Epoch uint64 }

// Append appends the encoding of s.
func (s LeaseSummary) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUvarint(wire.AppendDuration(b, s.Duration), s.Version), s.Complete)
	b = wire.AppendUvarint(b, uint64(len(s.Changes)))
	for _, c := range s.Changes {
		b = wire.AppendUvarint(wire.AppendUint64(b, c.Grantor), c.Epoch)
	}
	return b
}

// ReadLeaseSummary decodes a LeaseSummary.
func ReadLeaseSummary(body []byte) (LeaseSummary, error) {
	r := wire.NewReader(body)
	s := LeaseSummary{Duration: r.Duration(), Version: r.Uvarint(), Complete: r.Bool()}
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
