package protocol

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// This file defines the messages for linearizable caches.

// MaxLinearValueBytes is the size of the largest value of a linearizable cache.
const MaxLinearValueBytes = 64 << 10

// A CacheKey identifies a key within a named cache.
type CacheKey struct{ Cache, Key string }

// Append appends the wire encoding of k, which is also the body of an OpLinearGet.
func (k *CacheKey) Append(b []byte) []byte {
	return wire.AppendString(wire.AppendString(b, k.Cache), k.Key)
}

func readCacheKey(r *wire.Reader) CacheKey {
	return CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)}
}

// ReadLinearGet decodes the body of an OpLinearGet.
func ReadLinearGet(body []byte) (CacheKey, error) {
	r := wire.NewReader(body)
	k := readCacheKey(&r)
	return k, r.End()
}

// A LinearEntry is a key of a linearizable cache together with its value.
type LinearEntry struct {
	CacheKey
	Version    version.Version
	CodecID    uint16
	TTL        time.Duration // remaining time to live, or 0 for no expiry
	Value      []byte
	Extensions wire.Extensions // see Metadata.Extensions
}

// Append appends the wire encoding of the entry.
func (e *LinearEntry) Append(b []byte) []byte {
	b = wire.AppendUint16(AppendVersion(e.CacheKey.Append(b), e.Version), e.CodecID)
	return wire.AppendExtensions(wire.AppendBytes(wire.AppendDuration(b, e.TTL), e.Value), e.Extensions)
}

// ReadLinearEntry decodes a LinearEntry. Its Value aliases the buffer of r.
func ReadLinearEntry(r *wire.Reader) LinearEntry {
	return LinearEntry{
		CacheKey: readCacheKey(r), Version: ReadVersion(r), CodecID: r.Uint16(),
		TTL: readLifetime(r), Value: r.Bytes(MaxValueBytes), Extensions: r.Extensions(),
	}
}

func appendLinearEntries(b []byte, entries []LinearEntry) []byte {
	b = wire.AppendUvarint(b, uint64(len(entries)))
	for i := range entries {
		b = entries[i].Append(b)
	}
	return b
}

// minLinearEntryBytes is the minimum size of an encoded LinearEntry.
const minLinearEntryBytes = 23

func readLinearEntries(r *wire.Reader) (entries []LinearEntry) {
	for range r.Count(MaxScanKeys, minLinearEntryBytes) {
		entries = append(entries, ReadLinearEntry(r))
	}
	return entries
}

// A LinearAction is the kind of a LinearWrite.
type LinearAction uint8

// The actions of a LinearWrite. The values are part of the wire format.
const (
	LinearSet     LinearAction = iota // stores the entry, or applies the Modifier
	LinearDelete                      // removes the key
	LinearClear                       // removes all keys of the cache
	LinearRestore                     // stores an entry from a backup, unless the cache is in use
	LinearAbort                       // makes the write with this OpID fail, unless it has been applied
)

// A LinearWrite is the body of an OpLinearWrite, which asks the leader to change a
// linearizable cache.
type LinearWrite struct {
	Action LinearAction
	OpID   uint64 // idempotency key, shared by all attempts
	// After is a position that the log had reached before the request was sent. Its
	// Index is from before the first attempt that may have been applied.
	After LogPosition
	Retry bool // whether another request with this OpID may be applied
	// LinearEntry is the entry to write. Its TTL starts when the leader appends the
	// write to the log. If Cond is set, its Version is the version that the key must
	// have, or zero if the key must be absent.
	LinearEntry
	Cond    bool
	KeepTTL bool // whether to keep the expiry of the previous value
	Modifier
}

// Append appends the body of an OpLinearWrite.
func (q *LinearWrite) Append(b []byte) []byte {
	const fixedBytes = 96 // a typical size of the other fields
	b = slices.Grow(b, fixedBytes+len(q.Cache)+len(q.Key)+len(q.Value))
	b = q.After.append(wire.AppendUint64(wire.AppendByte(b, byte(q.Action)), q.OpID))
	b = wire.AppendBool(wire.AppendBool(q.LinearEntry.Append(wire.AppendBool(b, q.Retry)), q.Cond), q.KeepTTL)
	return appendModifier(b, &q.Modifier)
}

func readLinearWrite(r *wire.Reader) LinearWrite {
	q := LinearWrite{
		Action: LinearAction(r.Byte()), OpID: r.Uint64(), After: readLogPosition(r), Retry: r.Bool(),
		LinearEntry: ReadLinearEntry(r), Cond: r.Bool(), KeepTTL: r.Bool(), Modifier: readModifier(r),
	}
	if q.Action > LinearAbort || len(q.Value) > MaxLinearValueBytes {
		r.Fail("linearizable write has an unknown action or an oversized value")
	}
	return q
}

// ReadLinearWrite decodes the body of an OpLinearWrite. The entry's Value
// aliases body.
func ReadLinearWrite(body []byte) (LinearWrite, error) {
	r := wire.NewReader(body)
	q := readLinearWrite(&r)
	return q, r.End()
}

// A LinearCommand is a write as it appears in the Raft log. It includes the inputs
// that differ between members, so that every voter reaches the same outcome.
type LinearCommand struct {
	LinearWrite
	Timestamp uint64 // leader's hybrid logical clock
	MaxBytes  int64  // the cache's configured limit, or 0 if it has none
}

// Append appends the wire encoding of c.
func (c *LinearCommand) Append(b []byte) []byte {
	return wire.AppendUvarint(wire.AppendUint64(c.LinearWrite.Append(b), c.Timestamp), uint64(c.MaxBytes))
}

// ReadLinearCommand decodes a LinearCommand. The entry's Value aliases data.
func ReadLinearCommand(data []byte) (LinearCommand, error) {
	r := wire.NewReader(data)
	c := LinearCommand{readLinearWrite(&r), r.Uint64(), readSize(&r)}
	return c, r.End()
}

// A LinearCursor is a position among the keys of all linearizable caches. The caches
// are ordered by name. The zero LinearCursor precedes all keys.
type LinearCursor struct {
	Cache string
	Cursor
}

func (c *LinearCursor) append(b []byte) []byte {
	return appendCursor(wire.AppendString(b, c.Cache), c.Cursor)
}

func readLinearCursor(r *wire.Reader) LinearCursor {
	return LinearCursor{r.String(MaxCacheName), readCursor(r)}
}

// A LinearScan is the body of an OpLinearScan, which lists and counts the keys of a
// linearizable cache.
type LinearScan struct {
	From   LinearCursor // cache and position at which to start, inclusive
	Prefix string       // selects the keys to list
	Limit  int          // maximum number of keys to list
	Values bool         // whether to return the values
}

// Append appends the body of an OpLinearScan.
func (q *LinearScan) Append(b []byte) []byte {
	b = wire.AppendString(q.From.append(b), q.Prefix)
	return wire.AppendBool(wire.AppendUvarint(b, uint64(q.Limit)), q.Values)
}

// ReadLinearScan decodes the body of an OpLinearScan.
func ReadLinearScan(body []byte) (LinearScan, error) {
	r := wire.NewReader(body)
	q := LinearScan{readLinearCursor(&r), r.String(MaxKeyBytes), int(min(r.Uvarint(), MaxScanKeys)), r.Bool()}
	return q, r.End()
}

// A LinearStatus says whether a request has been executed.
type LinearStatus uint8

// The statuses of a LinearResponse. The values are part of the wire format.
const (
	// LinearDone means that the response has the final result, which may be an error.
	LinearDone LinearStatus = iota
	// LinearRejected means that this attempt had no effect. The responder is not a
	// serving leader, or LinearWrite.After is outdated.
	LinearRejected
	// LinearInDoubt means that the write may or may not be committed.
	LinearInDoubt
	// LinearForgotten means that this attempt had no effect, because the outcome of
	// a write that follows LinearWrite.After has been forgotten.
	LinearForgotten
)

// A LinearResponse is the reply to an OpLinearGet, OpLinearWrite or OpLinearScan.
type LinearResponse struct {
	Status   LinearStatus
	Position LogPosition // zero unless the responder is the leader
	Err      error

	Version version.Version // version of a write
	Counter Counter         // result of an increment

	Entries []LinearEntry // entries that a read or a scan has found, in cursor order
	// Next is the position at which a scan continues. After the last key of a cache,
	// it is the start of the next cache, or zero if there is none.
	Next  LinearCursor
	Count int64 // number of keys in the scanned cache
	InUse bool  // whether the scanned cache has had writes other than restores
}

// Append appends the wire encoding of a.
func (a *LinearResponse) Append(b []byte) []byte {
	const fixedBytes = 64 // a typical size without entries
	b = wire.AppendByte(slices.Grow(b, fixedBytes), byte(a.Status))
	b = a.Counter.Append(AppendVersion(AppendError(a.Position.append(b), a.Err), a.Version))
	b = a.Next.append(appendLinearEntries(b, a.Entries))
	return wire.AppendBool(wire.AppendUvarint(b, uint64(a.Count)), a.InUse)
}

// ReadLinearResponse decodes a LinearResponse. The values of the entries alias body.
func ReadLinearResponse(body []byte) (LinearResponse, error) {
	r := wire.NewReader(body)
	a := LinearResponse{
		Status: LinearStatus(r.Byte()), Position: readLogPosition(&r), Err: ReadError(&r),
		Version: ReadVersion(&r), Counter: ReadCounter(&r),
		Entries: readLinearEntries(&r), Next: readLinearCursor(&r), Count: readSize(&r), InUse: r.Bool(),
	}
	if a.Status > LinearForgotten {
		r.Fail("unknown response status")
	}
	return a, r.End()
}

// LinearSnapshotBytes is the approximate size limit of a message that carries
// linearizable entries from a snapshot. A single entry may exceed it.
const LinearSnapshotBytes = 4 << 20

// A LinearSnapshot is the body of an OpLinearSnapshot, which any member of the
// consensus group can serve. The request either reads entries for a snapshot or
// restores entries from a snapshot. The reply to a read is a
// LinearResponse, and the reply to a restore is a RestoreResponse.
type LinearSnapshot struct {
	From    LinearCursor // position at which to start reading
	Restore bool         // whether to restore Entries instead of reading
	DryRun  bool         // whether to only simulate the restore
	Entries []LinearEntry
}

// Append appends the body of an OpLinearSnapshot.
func (q *LinearSnapshot) Append(b []byte) []byte {
	return appendLinearEntries(wire.AppendBool(wire.AppendBool(q.From.append(b), q.Restore), q.DryRun), q.Entries)
}

// ReadLinearSnapshot decodes the body of an OpLinearSnapshot. The values of the
// entries alias body.
func ReadLinearSnapshot(body []byte) (q LinearSnapshot, err error) {
	r := wire.NewReader(body)
	q = LinearSnapshot{readLinearCursor(&r), r.Bool(), r.Bool(), readLinearEntries(&r)}
	return q, r.End()
}
