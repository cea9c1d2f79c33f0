package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Renewals lists the entries of a shard whose idle timeout was restarted by a
// read. The body of an OpRenewals is a sequence of Renewals.
type Renewals struct {
	Shard int
	Seq   uint64 // sender's sequence number for the shard; 0 if Keys is incomplete
	Keys  RenewedKeys
}

// Append appends r to the body of an OpRenewals.
func (r *Renewals) Append(b []byte) []byte {
	b = wire.AppendUint16(b, uint16(r.Shard))
	b = wire.AppendUvarint(b, r.Seq)
	return wire.AppendBytes(b, r.Keys)
}

// ReadRenewals decodes the body of an OpRenewals. The keys alias body.
func ReadRenewals(body []byte) (all []Renewals, err error) {
	r := wire.NewReader(body)
	for r.Err() == nil && r.Len() > 0 && len(all) < MaxBatchItems {
		batch := Renewals{Shard: readShard(&r), Seq: r.Uvarint(), Keys: r.Bytes(r.Len())}
		if err := batch.Keys.Each(func(_, _ []byte) {}); err != nil {
			return nil, err
		}
		all = append(all, batch)
	}
	return all, r.End()
}

// RenewedKeys is an encoded list of keys, each with the name of its cache. The
// zero value is an empty list.
type RenewedKeys []byte

// Add appends a key to the list and returns the extended list.
func (k RenewedKeys) Add(cache string, key []byte) RenewedKeys {
	return wire.AppendBytes(wire.AppendString(k, cache), key)
}

// Each calls f for each key, with slices that alias k. It stops with an error at
// a malformed key, which a list from Add or ReadRenewals does not contain.
func (k RenewedKeys) Each(f func(cache, key []byte)) error {
	r := wire.NewReader(k)
	for r.Len() > 0 {
		cache := r.Bytes(MaxCacheName)
		key := r.Bytes(MaxKeyBytes)
		if r.Err() != nil {
			break
		}
		f(cache, key)
	}
	return r.End()
}

// Evicted identifies a value that the sender has evicted. The body of OpEvicted
// is a sequence of Evicted.
type Evicted struct {
	Cache, Key string
	Order      version.Order
}

// Append appends e to the body of an OpEvicted.
func (e *Evicted) Append(b []byte) []byte {
	return appendOrder(wire.AppendString(wire.AppendString(b, e.Cache), e.Key), e.Order)
}

// ReadEvicted decodes the body of an OpEvicted.
func ReadEvicted(body []byte) (all []Evicted, err error) {
	r := wire.NewReader(body)
	for r.Err() == nil && r.Len() > 0 && len(all) < MaxBatchItems {
		all = append(all, Evicted{r.String(MaxCacheName), r.String(MaxKeyBytes), readOrder(&r)})
	}
	return all, r.End()
}
