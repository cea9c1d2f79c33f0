package protocol

import "github.com/peercache/peercache/internal/model/wire"

// A Restore is the body of an OpRestore. It carries one shard of a snapshot, or
// one part of a large shard.
type Restore struct {
	ID      uint64 // identifier shared by all parts of the shard
	Part    int    // zero-based part number
	Last    bool
	Partial bool // whether only a subset of the snapshot's caches is restored
	DryRun  bool // whether to only simulate the restore
	// TagDigest is the sum of the hashes of the tag watermarks that existed when
	// the snapshot began.
	TagDigest uint64
	Records   []byte // records in the format of a sync page
}

// Append appends the body of an OpRestore.
func (q *Restore) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.ID)
	b = wire.AppendUvarint(b, uint64(q.Part))
	b = wire.AppendBool(b, q.Last)
	b = wire.AppendBool(b, q.Partial)
	b = wire.AppendBool(b, q.DryRun)
	b = wire.AppendUint64(b, q.TagDigest)
	return append(b, q.Records...)
}

// ReadRestore decodes the body of an OpRestore. The Records field aliases body.
func ReadRestore(body []byte) (q Restore, err error) {
	r := wire.NewReader(body)
	q.ID = r.Uint64()
	q.Part = int(min(r.Uvarint(), 1<<32))
	q.Last = r.Bool()
	q.Partial = r.Bool()
	q.DryRun = r.Bool()
	q.TagDigest = r.Uint64()
	q.Records = r.Rest()
	return q, r.End()
}

// Outcomes of restoring a snapshot entry. The values are part of the wire
// format and must not change.
const (
	RestoredNew            = iota // the entry was stored
	RestoredPresent               // the entry was already present
	RestoredNewer                 // a newer entry is present
	RestoredCleared               // a later Clear or DeleteTag has removed the entry
	RestoredBelowWatermark        // the key may have been deleted since the snapshot
	RestoredTooLarge
	RestoredInUse // the cache is linearizable and has already been written to
	RestoredKinds
)

// A RestoreResponse is the reply to an OpRestore. Counts holds the number of
// entries with each outcome, excluding tombstones. Bytes is the total size of
// the entries that were stored.
type RestoreResponse struct {
	Counts [RestoredKinds]int64
	Bytes  int64
}

// Add adds the counts and bytes of part to a.
func (a *RestoreResponse) Add(part *RestoreResponse) {
	for outcome := range part.Counts {
		a.Counts[outcome] += part.Counts[outcome]
	}
	a.Bytes += part.Bytes
}

// Append appends the reply to an OpRestore.
func (a *RestoreResponse) Append(b []byte) []byte {
	for _, n := range a.Counts {
		b = wire.AppendUvarint(b, uint64(n))
	}
	return wire.AppendUvarint(b, uint64(a.Bytes))
}

// ReadRestoreResponse decodes the reply to an OpRestore.
func ReadRestoreResponse(body []byte) (a RestoreResponse, err error) {
	r := wire.NewReader(body)
	for i := range a.Counts {
		a.Counts[i] = int64(min(r.Uvarint(), 1<<48))
	}
	a.Bytes = int64(min(r.Uvarint(), 1<<60))
	return a, r.End()
}
