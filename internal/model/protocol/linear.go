package protocol

import (
	"cmp"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// This file defines the messages for linearizable caches.

// A LinearVersion orders the writes to a key of a linearizable cache. Writes
// are ordered first by the epoch in which the primary replicated them, and then
// by version.
type LinearVersion struct {
	Epoch   uint64
	Version version.Version
}

// Compare returns -1 if s is older than o, 0 if they are equal, and 1 if s is
// newer.
func (s LinearVersion) Compare(o LinearVersion) int {
	return cmp.Or(cmp.Compare(s.Epoch, o.Epoch), s.Version.Compare(o.Version))
}

func appendLinearVersion(b []byte, s LinearVersion) []byte {
	return AppendVersion(wire.AppendUvarint(b, s.Epoch), s.Version)
}

func readLinearVersion(r *wire.Reader) LinearVersion {
	return LinearVersion{r.Uvarint(), ReadVersion(r)}
}

// A CacheKey identifies a key within a named cache.
type CacheKey struct{ Cache, Key string }

// Flags that a LinearEntry can have in addition to the Entry flags. The values
// are part of the wire format and must not change.
const (
	FlagDerived   = 1 << 2 // computed from other keys of the cache; cleared before storing
	FlagRestored  = 1 << 3 // restored from a snapshot
	FlagEvictable = 1 << 4 // can be reloaded, and therefore evicted
	FlagPending   = 1 << 5 // not yet known to have reached all replicas
	FlagTransient = 1 << 6 // loaded for waiting callers only; must not be stored
	FlagRollback  = 1 << 7 // restores the previous value after a rejected write
)

// A LinearEntry is the state that a member stores for a key of a linearizable
// cache.
type LinearEntry struct {
	CacheKey
	Stamp   LinearVersion
	OpID    uint64 // idempotency key of the write that created the entry
	Flags   uint8
	CodecID uint16
	TTL     time.Duration // remaining time to live, or 0 for no expiry
	Value   []byte

	// RollbackVersion is the original version of the restored value. It is set
	// only if the entry has FlagRollback.
	RollbackVersion version.Version
	Extensions      wire.Extensions // see Metadata.Extensions
}

// Version returns the version that is exposed to callers.
func (c *LinearEntry) Version() version.Version {
	if c.Flags&FlagRollback != 0 {
		return c.RollbackVersion
	}
	return c.Stamp.Version
}

// IsValue reports whether the entry holds a value, as opposed to a tombstone or
// a cached "not found" result.
func (c *LinearEntry) IsValue() bool { return c.Flags&(FlagTombstone|FlagNegative) == 0 }

// Append appends the wire encoding of the entry.
func (c *LinearEntry) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, c.Cache), c.Key)
	b = appendLinearVersion(b, c.Stamp)
	b = wire.AppendUint64(b, c.OpID)
	b = wire.AppendUint16(wire.AppendByte(b, c.Flags), c.CodecID)
	b = wire.AppendDuration(b, c.TTL)
	b = wire.AppendBytes(b, c.Value)
	if c.Flags&FlagRollback != 0 {
		b = AppendVersion(b, c.RollbackVersion)
	}
	return wire.AppendExtensions(b, c.Extensions)
}

// minLinearEntryBytes is the minimum size of an encoded LinearEntry.
const minLinearEntryBytes = 33

// readLinearEntry decodes a LinearEntry. The entry's Value aliases the buffer
// of r.
func readLinearEntry(r *wire.Reader) LinearEntry {
	c := LinearEntry{
		CacheKey: CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)},
		Stamp:    readLinearVersion(r), OpID: r.Uint64(), Flags: r.Byte(), CodecID: r.Uint16(),
		TTL: min(max(r.Duration(), 0), MaxTTL), Value: r.Bytes(MaxValueBytes),
	}
	if c.Flags&FlagRollback != 0 {
		c.RollbackVersion = ReadVersion(r)
	}
	c.Extensions = r.Extensions()
	return c
}

// An OpRecord records that a member has received the entry of a write. It
// allows retries of the write to be deduplicated.
type OpRecord struct {
	OpID      uint64
	Version   version.Version // version of the written entry
	Committed bool            // whether the entry is known to have reached all replicas
	Counter   Counter         // value of the entry, if it is an integer
}

func appendOpRecords(b []byte, records []OpRecord) []byte {
	b = wire.AppendUvarint(b, uint64(len(records)))
	for _, t := range records {
		b = wire.AppendBool(AppendVersion(wire.AppendUint64(b, t.OpID), t.Version), t.Committed)
		b = t.Counter.append(b)
	}
	return b
}

func readOpRecords(r *wire.Reader) (records []OpRecord) {
	for range r.Count(MaxBatchItems, 25) {
		records = append(records, OpRecord{r.Uint64(), ReadVersion(r), r.Bool(), readCounter(r)})
	}
	return records
}

// A ReplicateRequest is the body of an OpReplicate, which a primary sends to
// all replicas of a key.
type ReplicateRequest struct {
	Generation, Epoch uint64 // primary's group and epoch
	// Final is set if the entry cannot be rolled back. The replica must then
	// accept the entry even if it is out of memory.
	Final bool
	// Horizon is the highest version that the primary had assigned in the
	// entry's shard when it sent the request.
	Horizon version.Version
	// Base is set if Entry has no value, because a Touch keeps the value of the entry with
	// this version.
	Base  version.Version
	Entry LinearEntry
}

// Append appends the body of an OpReplicate.
func (q *ReplicateRequest) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUint64(b, q.Generation), q.Epoch)
	return q.Entry.Append(AppendVersion(AppendVersion(wire.AppendBool(b, q.Final), q.Horizon), q.Base))
}

// ReadReplicateRequest decodes the body of an OpReplicate. The entry's Value
// aliases body.
func ReadReplicateRequest(body []byte) (q ReplicateRequest, err error) {
	r := wire.NewReader(body)
	q = ReplicateRequest{
		Generation: r.Uint64(), Epoch: r.Uvarint(), Final: r.Bool(),
		Horizon: ReadVersion(&r), Base: ReadVersion(&r), Entry: readLinearEntry(&r),
	}
	return q, r.End()
}

// A ReplicateResponse is the reply to an OpReplicate.
type ReplicateResponse struct {
	Epoch uint64 // responder's epoch, or 0 if the responder is in another group
	Full  bool   // whether the responder lacked memory for the entry
	Stale bool   // whether the request must be resent, because it is too old or its Base is missing
}

// Append appends the reply to an OpReplicate.
func (a *ReplicateResponse) Append(b []byte) []byte {
	return wire.AppendBool(wire.AppendBool(wire.AppendUvarint(b, a.Epoch), a.Full), a.Stale)
}

// ReadReplicateResponse decodes the reply to an OpReplicate.
func ReadReplicateResponse(body []byte) (a ReplicateResponse, err error) {
	r := wire.NewReader(body)
	a = ReplicateResponse{r.Uvarint(), r.Bool(), r.Bool()}
	return a, r.End()
}

// A LinearGet is the body of an OpLinearGet, which reads a key of a
// linearizable cache.
type LinearGet struct {
	CacheKey
	// Generation is the ID of the requester's Raft group if the requester
	// accepts a response from any epoch of that group. Otherwise it is 0.
	Generation uint64
	Epoch      uint64 // requester's epoch
	// PrimaryOnly requires a response from the primary. It is set after a
	// replica was unable to serve the read.
	PrimaryOnly bool
	// LoadID is nonzero if the requester can load the value on a miss, and
	// identifies the call that would run the loader. If Keepalive is set,
	// LoadID identifies the load in flight.
	LoadID      uint64
	AwaitedLoad uint64 // ID of the load that the requester has been waiting for, or 0
	// Keepalive is set if the request only signals that the requester's load is
	// still running.
	Keepalive bool
	// Batched is set if the requester would load the key together with other keys.
	Batched bool
	// Nested is set if the requester is a loader. It waits for another call's batch
	// only until the batch has run for WaitLimit.
	Nested    bool
	WaitLimit time.Duration

	// Stamp, if nonzero, turns the request into a check of whether the primary
	// has the entry with this version.
	Stamp LinearVersion
}

// Append appends the body of an OpLinearGet.
func (q *LinearGet) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, q.Cache), q.Key)
	b = wire.AppendUvarint(b, q.Epoch)
	b = wire.AppendUint64(wire.AppendBool(b, q.PrimaryOnly), q.LoadID)
	b = wire.AppendBool(wire.AppendUint64(b, q.AwaitedLoad), q.Keepalive)
	b = wire.AppendDuration(wire.AppendBool(wire.AppendBool(b, q.Batched), q.Nested), q.WaitLimit)
	return wire.AppendUint64(appendLinearVersion(b, q.Stamp), q.Generation)
}

// ReadLinearGet decodes the body of an OpLinearGet.
func ReadLinearGet(body []byte) (q LinearGet, err error) {
	r := wire.NewReader(body)
	q = LinearGet{
		CacheKey:    CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)},
		Epoch:       r.Uvarint(),
		PrimaryOnly: r.Bool(),
		LoadID:      r.Uint64(),
		AwaitedLoad: r.Uint64(),
		Keepalive:   r.Bool(),
		Batched:     r.Bool(),
		Nested:      r.Bool(),
		WaitLimit:   r.Duration(),
		Stamp:       readLinearVersion(&r),
	}
	q.Generation = r.Uint64()
	return q, r.End()
}

// Kinds of Response. The values are part of the wire format and must not
// change.
const (
	// ResponseNotOwner means that the responder cannot serve the key in its
	// current epoch, which is Response.Epoch.
	ResponseNotOwner uint8 = iota
	// ResponseNeedPrimary means that only the primary can serve the request.
	ResponseNeedPrimary
	// ResponseEntry means that Response.Entry is the key's entry.
	ResponseEntry
	// ResponseAbsent means that the key has no entry, or that the operation of a
	// LinearWrite with Poll is unknown.
	ResponseAbsent
	// ResponseLoad instructs the requester to load the value.
	// Response.Entry.OpID is the ID of the load.
	ResponseLoad
	// ResponseLoading means that another member is loading the value and that
	// the requester should retry. Response.Entry.OpID is the ID of the load.
	ResponseLoading
	// ResponseRetry means that the result is not available yet and that the
	// requester should retry.
	ResponseRetry
	// ResponseFailed means that the request failed with Response.Err.
	ResponseFailed
	// ResponseDone means that the write succeeded. Response.Entry has the
	// version of the write.
	ResponseDone
	// ResponseExpired means that LinearWrite.Sent is too far in the past.
	// Response.Clock is the responder's current time.
	ResponseExpired
	// ResponseLoadInBatch is like ResponseLoad, but allows the key to share a loader
	// call with other keys.
	ResponseLoadInBatch
	numResponseKinds
)

// A Response is the reply to an OpLinearGet or OpLinearWrite.
type Response struct {
	Kind    uint8
	Epoch   uint64
	Entry   LinearEntry
	Err     error
	Counter Counter       // result of an increment; only for ResponseDone
	Clock   time.Duration // responder's monotonic clock; only for ResponseExpired
}

// Append appends the reply to an OpLinearGet or OpLinearWrite.
func (a *Response) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendByte(b, a.Kind), a.Epoch)
	switch a.Kind {
	case ResponseEntry, ResponseLoad, ResponseLoadInBatch, ResponseLoading:
		b = a.Entry.Append(b)
	case ResponseDone:
		b = a.Counter.append(a.Entry.Append(b))
	case ResponseFailed:
		b = AppendError(b, a.Err)
	case ResponseExpired:
		b = wire.AppendDuration(b, a.Clock)
	}
	return b
}

// ReadResponse decodes the reply to an OpLinearGet or OpLinearWrite.
func ReadResponse(body []byte) (a Response, err error) {
	r := wire.NewReader(body)
	a = Response{Kind: r.Byte(), Epoch: r.Uvarint()}
	if a.Kind >= numResponseKinds {
		r.Fail("unknown response kind")
	}
	switch a.Kind {
	case ResponseEntry, ResponseLoad, ResponseLoadInBatch, ResponseLoading:
		a.Entry = readLinearEntry(&r)
	case ResponseDone:
		a.Entry, a.Counter = readLinearEntry(&r), readCounter(&r)
	case ResponseExpired:
		a.Clock = r.Duration()
	case ResponseFailed:
		if a.Err = ReadError(&r); a.Err == nil {
			r.Fail("failure response has no error")
		}
	}
	return a, r.End()
}

// A LinearWrite is the body of an OpLinearWrite, which asks the primary to
// write a key of a linearizable cache.
type LinearWrite struct {
	Epoch uint64 // requester's epoch
	// LinearEntry is the entry to write. Its Stamp is unset, and its TTL starts
	// when the primary accepts the write.
	LinearEntry

	Retry   bool            // whether the write was attempted in an earlier epoch
	Cond    bool            // whether to write only if the key's version equals Base
	Base    version.Version // expected version; zero requires the key to be absent
	KeepTTL bool            // whether to keep the expiry of the previous value
	LoadID  uint64          // ID of the load that produced the value, or 0
	LoadErr error           // error of the load, if it produced no value
	Expiry  time.Duration   // see Write.Expiry
	// Sent is the time at which the request was sent, expressed on the
	// receiver's monotonic clock. It is a lower bound, so the actual time may
	// be later.
	Sent time.Duration
	// Age is an upper bound on the time since the first request of this
	// operation that may have been executed. It is 0 in that first request.
	Age time.Duration
	// Poll marks a request that only asks for the outcome of the operation. It has
	// no value, and is executed only if the primary has kept the value of an
	// expired request for the same operation. If the primary does not know the
	// operation, it responds with ResponseAbsent.
	Poll bool
	Modifier
}

// Append appends the body of an OpLinearWrite.
func (q *LinearWrite) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, q.Epoch)
	b = q.LinearEntry.Append(b)
	b = wire.AppendBool(wire.AppendBool(b, q.Retry), q.Cond)
	b = AppendVersion(b, q.Base)
	b = wire.AppendBool(b, q.KeepTTL)
	b = AppendError(wire.AppendUint64(b, q.LoadID), q.LoadErr)
	b = wire.AppendDuration(wire.AppendDuration(b, q.Sent), q.Age)
	return appendModifier(wire.AppendBool(b, q.Poll), &q.Modifier)
}

// ReadLinearWrite decodes the body of an OpLinearWrite. The entry's Value
// aliases body.
func ReadLinearWrite(body []byte) (q LinearWrite, err error) {
	r := wire.NewReader(body)
	q = LinearWrite{
		Epoch:       r.Uvarint(),
		LinearEntry: readLinearEntry(&r),
		Retry:       r.Bool(),
		Cond:        r.Bool(),
		Base:        ReadVersion(&r),
		KeepTTL:     r.Bool(),
		LoadID:      r.Uint64(),
	}
	q.LoadErr, q.Sent, q.Age, q.Poll = ReadError(&r), r.Duration(), r.Duration(), r.Bool()
	q.Modifier = readModifier(&r)
	return q, r.End()
}

// A Commit identifies an entry that has reached all replicas of its key. An
// OpCommit carries a batch of Commits.
type Commit struct {
	CacheKey
	Stamp LinearVersion
}

// EncodeCommits returns the body of an OpCommit.
func EncodeCommits(commits []Commit) []byte {
	b := wire.AppendUvarint(nil, uint64(len(commits)))
	for _, k := range commits {
		b = wire.AppendString(wire.AppendString(b, k.Cache), k.Key)
		b = appendLinearVersion(b, k.Stamp)
	}
	return b
}

// ReadCommits decodes the body of an OpCommit.
func ReadCommits(body []byte) ([]Commit, error) {
	r := wire.NewReader(body)
	var commits []Commit
	for range r.Count(MaxBatchItems, 19) {
		commits = append(commits, Commit{
			CacheKey: CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)},
			Stamp:    readLinearVersion(&r),
		})
	}
	return commits, r.End()
}

// A ShardPage is one page of a shard transfer for linearizable caches.
type ShardPage struct {
	Epoch uint64 // responder's epoch, or 0 if the responder is in another group
	// Complete is set if the responder has all the data that the requester is
	// missing. Otherwise Entries is empty.
	Complete bool
	// Since is nonzero only if the responder's copy of the shard is incomplete.
	// The responder then has all writes from this epoch onward.
	Since uint64
	// OrphanedAt is nonzero only if Complete is false and the responder has a copy
	// of the shard that is too old for the requester. The copy has all writes from
	// before this epoch.
	OrphanedAt uint64
	// FragmentEpoch is set only if Complete is false. It is the epoch of the newest entry in
	// the responder's fragment of the shard, or 0 if there is none.
	FragmentEpoch uint64

	Entries   []LinearEntry
	OpRecords []OpRecord // set only in the last page of the shard
	// ForgottenAge is the age of the newest operation that is missing from
	// OpRecords, or 0 if none is missing. It is set only in the last page.
	ForgottenAge time.Duration
	// MaxTimestamp is the highest timestamp of any version in the shard,
	// including removed entries. It is set only in the last page.
	MaxTimestamp uint64

	Evicted bool // whether the responder evicted entries that other members may have
	More    bool // whether another page follows the last of Entries

	// UsedCaches lists the caches that have already been written to. A snapshot
	// must not be restored into these caches. Only one page of each reply
	// carries the list.
	UsedCaches []string
}

func (p *ShardPage) append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendBool(wire.AppendUvarint(b, p.Epoch), p.Complete), p.Since)
	b = wire.AppendUvarint(wire.AppendUvarint(b, p.OrphanedAt), p.FragmentEpoch)
	b = wire.AppendUvarint(b, uint64(len(p.Entries)))
	for i := range p.Entries {
		b = p.Entries[i].Append(b)
	}
	b = wire.AppendBool(wire.AppendBool(appendOpRecords(b, p.OpRecords), p.More), p.Evicted)
	b = wire.AppendUvarint(wire.AppendDuration(b, p.ForgottenAge), p.MaxTimestamp)
	b = wire.AppendUvarint(b, uint64(len(p.UsedCaches)))
	for _, cache := range p.UsedCaches {
		b = wire.AppendString(b, cache)
	}
	return b
}

func readShardPage(r *wire.Reader) (p ShardPage) {
	p.Epoch, p.Complete, p.Since, p.OrphanedAt = r.Uvarint(), r.Bool(), r.Uvarint(), r.Uvarint()
	p.FragmentEpoch = r.Uvarint()
	for range r.Count(MaxBatchItems, minLinearEntryBytes) {
		p.Entries = append(p.Entries, readLinearEntry(r))
	}
	p.OpRecords, p.More, p.Evicted = readOpRecords(r), r.Bool(), r.Bool()
	p.ForgottenAge, p.MaxTimestamp = r.Duration(), r.Uvarint()
	if p.More && len(p.Entries) == 0 {
		r.Fail("non-final shard page has no entries")
	}
	for range r.Count(1<<16, 1) {
		p.UsedCaches = append(p.UsedCaches, r.String(MaxCacheName))
	}
	return p
}

const minShardPageBytes = 8

// EncodeShardPages returns the reply to an OpLinearSync. The reply has one page
// per shard, in request order, and may cover only a prefix of the requested
// shards.
func EncodeShardPages(pages []ShardPage) []byte {
	b := wire.AppendUvarint(nil, uint64(len(pages)))
	for i := range pages {
		b = pages[i].append(b)
	}
	return b
}

// ReadShardPages decodes the reply to an OpLinearSync. A valid reply has at
// least one page and at most one page per requested shard. The values of the
// entries alias body.
func ReadShardPages(body []byte, requested int) (pages []ShardPage, err error) {
	r := wire.NewReader(body)
	for range r.Count(requested, minShardPageBytes) {
		pages = append(pages, readShardPage(&r))
	}
	if len(pages) == 0 {
		r.Fail("reply has no shard pages")
	}
	return pages, r.End()
}

// A LinearSync is the body of an OpLinearSync, which requests the data of
// shards that the requester owns but has not synced yet.
type LinearSync struct {
	Generation, Epoch uint64 // requester's group and epoch
	Shards            []ShardRequest
}

// MaxLinearSyncShards is the maximum number of shards in a LinearSync.
const MaxLinearSyncShards = 256

// A ShardRequest requests one shard in a LinearSync. Its Since field is the
// epoch in which the requester became an owner of the shard. The requester is
// missing the writes of all earlier epochs.
type ShardRequest struct {
	Shard int
	Since uint64
	After CacheKey // key to resume after, or zero to start at the beginning
	// Fragment requests only the writes that the responder received as an unsynced owner,
	// from the epoch Since onward.
	Fragment bool
}

// Append appends the body of an OpLinearSync.
func (q *LinearSync) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.Generation)
	b = wire.AppendUvarint(wire.AppendUvarint(b, q.Epoch), uint64(len(q.Shards)))
	for _, w := range q.Shards {
		b = wire.AppendUvarint(wire.AppendUint16(b, uint16(w.Shard)), w.Since)
		b = wire.AppendString(wire.AppendString(b, w.After.Cache), w.After.Key)
		b = wire.AppendBool(b, w.Fragment)
	}
	return b
}

// ReadLinearSync decodes the body of an OpLinearSync.
func ReadLinearSync(body []byte) (q LinearSync, err error) {
	r := wire.NewReader(body)
	q.Generation, q.Epoch = r.Uint64(), r.Uvarint()
	for range r.Count(MaxLinearSyncShards, 5) {
		q.Shards = append(q.Shards, ShardRequest{
			Shard:    readShard(&r),
			Since:    r.Uvarint(),
			After:    CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)},
			Fragment: r.Bool(),
		})
	}
	return q, r.End()
}

// A LinearScan is the body of an OpLinearScan, which lists or counts the keys
// of a linearizable cache that have a value.
type LinearScan struct {
	Epoch uint64 // requester's epoch
	Scan
	// ForClear is set if the scan is part of a Clear. The receiver then
	// invalidates the loads in flight, and also lists pending and negative
	// entries.
	ForClear bool
	// AllOwners is set if the request goes to all owners of the shards, because
	// their primaries have reported them as incomplete.
	AllOwners bool
	// ClearID, if not 0, identifies a Clear. Without ForClear, the request only
	// announces that this Clear has ended.
	ClearID uint64
}

// Append appends the body of an OpLinearScan.
func (q *LinearScan) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUvarint(b, q.Epoch), q.ForClear)
	return q.Scan.Append(wire.AppendUint64(wire.AppendBool(b, q.AllOwners), q.ClearID))
}

// ReadLinearScan decodes the body of an OpLinearScan.
func ReadLinearScan(body []byte) (q LinearScan, err error) {
	r := wire.NewReader(body)
	q.Epoch, q.ForClear, q.AllOwners, q.ClearID = r.Uvarint(), r.Bool(), r.Bool(), r.Uint64()
	if r.Err() != nil {
		return q, r.Err()
	}
	q.Scan, err = ReadScan(r.Rest())
	return q, err
}

// A LinearScanResponse is the reply to an OpLinearScan.
type LinearScanResponse struct {
	Epoch    uint64 // responder's epoch
	Rejected []int  // shards that the responder cannot serve
	Used     bool   // whether the cache has had writes other than restores
	Count    int    // number of keys, if the request was for a count
	// Incomplete lists the shards that the primary has skipped, because replicas
	// may store keys that the primary has evicted.
	Incomplete []int
	// Entries are in cursor order. They include values only if Scan.Values was
	// set.
	Entries []LinearEntry
	Next    Cursor // position to resume at, or zero if the scan is complete
}

// Append appends the reply to an OpLinearScan.
func (a *LinearScanResponse) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, a.Epoch)
	for _, shards := range [][]int{a.Rejected, a.Incomplete} {
		b = wire.AppendUvarint(b, uint64(len(shards)))
		for _, shard := range shards {
			b = wire.AppendUint16(b, uint16(shard))
		}
	}
	b = wire.AppendUvarint(wire.AppendUvarint(wire.AppendBool(b, a.Used), uint64(a.Count)), uint64(len(a.Entries)))
	for i := range a.Entries {
		b = a.Entries[i].Append(b)
	}
	return appendCursor(b, a.Next)
}

// ReadLinearScanResponse decodes the reply to an OpLinearScan. The values of
// the entries alias body.
func ReadLinearScanResponse(body []byte) (a LinearScanResponse, err error) {
	r := wire.NewReader(body)
	a.Epoch = r.Uvarint()
	for range r.Count(ring.Shards, 2) {
		a.Rejected = append(a.Rejected, readShard(&r))
	}
	for range r.Count(ring.Shards, 2) {
		a.Incomplete = append(a.Incomplete, readShard(&r))
	}
	a.Used, a.Count = r.Bool(), int(min(r.Uvarint(), 1<<48))
	for range r.Count(MaxScanKeys, minLinearEntryBytes) {
		a.Entries = append(a.Entries, readLinearEntry(&r))
	}
	a.Next = readCursor(&r)
	return a, r.End()
}

// LinearSnapshotBytes is the approximate size limit of a message that carries
// linearizable entries to or from a snapshot. A single entry may exceed it.
const LinearSnapshotBytes = 4 << 20

// A LinearSnapshot is the body of an OpLinearSnapshot, which any member of the
// Raft group can serve. The request either reads entries for a snapshot or
// restores entries from a snapshot. The reply to a read is a
// LinearScanResponse, and the reply to a restore is a RestoreResponse.
type LinearSnapshot struct {
	From    Cursor // position at which to start reading, across all caches
	Restore bool   // whether to restore Entries instead of reading
	DryRun  bool   // whether to only simulate the restore
	Entries []LinearEntry
}

// Append appends the body of an OpLinearSnapshot.
func (q *LinearSnapshot) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendBool(appendCursor(b, q.From), q.Restore), q.DryRun)
	b = wire.AppendUvarint(b, uint64(len(q.Entries)))
	for i := range q.Entries {
		b = q.Entries[i].Append(b)
	}
	return b
}

// ReadLinearSnapshot decodes the body of an OpLinearSnapshot. The values of the
// entries alias body.
func ReadLinearSnapshot(body []byte) (q LinearSnapshot, err error) {
	r := wire.NewReader(body)
	q.From, q.Restore, q.DryRun = readCursor(&r), r.Bool(), r.Bool()
	for range r.Count(MaxScanKeys, minLinearEntryBytes) {
		q.Entries = append(q.Entries, readLinearEntry(&r))
	}
	return q, r.End()
}
