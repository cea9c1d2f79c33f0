package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Renewals lists the entries of a shard whose idle timeout was restarted by a
// read. The body of an OpRenewals is a sequence of Renewals.
type Renewals struct {
	Shard  int
	Seq    uint64   // sender's sequence number for the shard; 0 if Hashes is incomplete
	Hashes []uint64 // hashes of the renewed keys
}

// Append appends r to the body of an OpRenewals.
func (r *Renewals) Append(b []byte) []byte {
	b = wire.AppendUint16(b, uint16(r.Shard))
	b = wire.AppendUvarint(b, r.Seq)
	b = wire.AppendUvarint(b, uint64(len(r.Hashes)))
	for _, hash := range r.Hashes {
		b = wire.AppendUint64(b, hash)
	}
	return b
}

// ReadRenewals decodes the body of an OpRenewals.
func ReadRenewals(body []byte) (all []Renewals, err error) {
	r := wire.NewReader(body)
	for r.Err() == nil && r.Len() > 0 && len(all) < MaxBatchItems {
		batch := Renewals{Shard: readShard(&r), Seq: r.Uvarint()}
		batch.Hashes = make([]uint64, r.Count(r.Len(), 8))
		for i := range batch.Hashes {
			batch.Hashes[i] = r.Uint64()
		}
		all = append(all, batch)
	}
	return all, r.End()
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
