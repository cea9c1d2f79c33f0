package protocol

import "github.com/peercache/peercache/internal/model/wire"

// A Restore is the body of OpRestore: what a snapshot has of a shard, or a part of that.
type Restore struct {
	ID      uint64 // the same in all parts
	Part    int    // 0 is the first
	Last    bool
	Partial bool   // there is more in the file than comes back
	DryRun  bool   // nothing is to be changed
	Records []byte // a page of a sync
}

// Append appends the body.
func (q *Restore) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.ID)
	b = wire.AppendUvarint(b, uint64(q.Part))
	b = wire.AppendBool(b, q.Last)
	b = wire.AppendBool(b, q.Partial)
	b = wire.AppendBool(b, q.DryRun)
	return append(b, q.Records...)
}

// ReadRestore reads it. Records are a part of the body.
func ReadRestore(body []byte) (q Restore, err error) {
	r := wire.NewReader(body)
	q.ID, q.Part = r.Uint64(), int(min(r.Uvarint(), 1<<32))
	q.Last, q.Partial, q.DryRun = r.Bool(), r.Bool(), r.Bool()
	q.Records = r.Rest()
	return q, r.End()
}

// What became of an entry of a snapshot. The numbers are fixed for ever.
const (
	RestoredNew            = iota // it is held now
	RestoredPresent               // it was
	RestoredNewer                 // something later is
	RestoredCleared               // its cache was cleared since
	RestoredBelowWatermark        // it may have been deleted since
	RestoredTooLarge
	RestoredInUse // its cache is linearizable, and was written to
	RestoredKinds
)

// A Restored is the reply to OpRestore: how many entries, deletes left out, had each fate, and the bytes of those
// that are held now.
type RestoreResponse struct {
	Counts [RestoredKinds]int64
	Bytes  int64
}

// Add adds what became of another part.
func (a *RestoreResponse) Add(part *RestoreResponse) {
	for outcome := range part.Counts {
		a.Counts[outcome] += part.Counts[outcome]
	}
	a.Bytes += part.Bytes
}

// Append appends the reply.
func (a *RestoreResponse) Append(b []byte) []byte {
	for _, n := range a.Counts {
		b = wire.AppendUvarint(b, uint64(n))
	}
	return wire.AppendUvarint(b, uint64(a.Bytes))
}

// ReadRestored reads it.
func ReadRestoreResponse(body []byte) (a RestoreResponse, err error) {
	r := wire.NewReader(body)
	for i := range a.Counts {
		a.Counts[i] = int64(min(r.Uvarint(), 1<<48))
	}
	a.Bytes = int64(min(r.Uvarint(), 1<<60))
	return a, r.End()
}
