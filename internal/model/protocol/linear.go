package protocol

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// What members say to each other of linearizable caches.

// A Stamp orders what was written to a key: by the epoch in which a primary sent it out, then by version.
type LinearVersion struct {
	Epoch uint64
	Version     version.Version
}

// Compare returns -1, 0 or 1 as s is before, equal to or after o.
func (s LinearVersion) Compare(o LinearVersion) int {
	return cmp.Or(cmp.Compare(s.Epoch, o.Epoch), s.Version.Compare(o.Version))
}

func appendLinearVersion(b []byte, s LinearVersion) []byte {
	return AppendVersion(wire.AppendUvarint(b, s.Epoch), s.Version)
}

func readLinearVersion(r *wire.Reader) LinearVersion { return LinearVersion{r.Uvarint(), ReadVersion(r)} }

// A Name is a key of a cache.
type CacheKey struct{ Cache, Key string }

// Flags of a cell beside those of an entry. The numbers are fixed for ever.
const (
	FlagRestored  = 1 << 3 // it came from a snapshot
	FlagEvictable = 1 << 4 // it can be loaded again: it may be dropped to make room
	FlagPending   = 1 << 5 // it is not known that all holders of the key have it
	FlagTransient   = 1 << 6 // it was loaded for callers that wait, and is not to be kept
	FlagRollback      = 1 << 7 // it puts back what there was before a write that is refused
)

// A Cell is what is held of a key.
type LinearEntry struct {
	CacheKey
	Stamp LinearVersion
	OpID    uint64 // the operation that wrote it
	Flags uint8
	CodecID   uint16
	TTL  time.Duration // until it expires; 0: it does not
	Value []byte

	RollbackVersion version.Version // with FlagBack: that of the value that it puts back
}

// Version returns the version by which callers know the value.
func (c *LinearEntry) Version() version.Version {
	if c.Flags&FlagRollback != 0 {
		return c.RollbackVersion
	}
	return c.Stamp.Version
}

// IsValue reports whether the key has a value by the cell.
func (c *LinearEntry) IsValue() bool { return c.Flags&(FlagTombstone|FlagNegative) == 0 }

// Append appends the cell.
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
	return b
}

// leastCell is how many bytes a cell has at least.
const minLinearEntryBytes = 32

// readCell reads a cell. Its value is a part of what is read.
func readLinearEntry(r *wire.Reader) LinearEntry {
	c := LinearEntry{
		CacheKey:  CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)},
		Stamp: readLinearVersion(r), OpID: r.Uint64(), Flags: r.Byte(), CodecID: r.Uint16(),
		TTL: min(max(r.Duration(), 0), MaxTTL), Value: r.Bytes(MaxValueBytes),
	}
	if c.Flags&FlagRollback != 0 {
		c.RollbackVersion = ReadVersion(r)
	}
	return c
}

// A Trace is an operation whose cell a member has got.
type OpRecord struct {
	OpID   uint64
	Version    version.Version // of the cell
	Committed bool            // it is known that all holders got it
}

func appendOpRecords(b []byte, records []OpRecord) []byte {
	b = wire.AppendUvarint(b, uint64(len(records)))
	for _, t := range records {
		b = wire.AppendBool(AppendVersion(wire.AppendUint64(b, t.OpID), t.Version), t.Committed)
	}
	return b
}

func readOpRecords(r *wire.Reader) (records []OpRecord) {
	for range r.Count(MaxBatchItems, 25) {
		records = append(records, OpRecord{r.Uint64(), ReadVersion(r), r.Bool()})
	}
	return records
}

// A Hold is the body of OpHold: what a primary sends to all holders of a key.
type ReplicateRequest struct {
	Generation, Epoch uint64 // the primary goes by them
	Final             bool   // the cell cannot be undone, so it is taken also where there is no room
	Entry              LinearEntry
}

// Append appends the body.
func (q *ReplicateRequest) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUint64(b, q.Generation), q.Epoch)
	return q.Entry.Append(wire.AppendBool(b, q.Final))
}

// ReadHold reads it. The value is a part of the body.
func ReadReplicateRequest(body []byte) (q ReplicateRequest, err error) {
	r := wire.NewReader(body)
	q = ReplicateRequest{Generation: r.Uint64(), Epoch: r.Uvarint(), Final: r.Bool(), Entry: readLinearEntry(&r)}
	return q, r.End()
}

// A Held is the reply to OpHold.
type ReplicateResponse struct {
	Epoch uint64 // by which the receiver goes; 0: by one of another generation
	Full  bool   // it has no room
}

// Append appends the reply.
func (a *ReplicateResponse) Append(b []byte) []byte {
	return wire.AppendBool(wire.AppendUvarint(b, a.Epoch), a.Full)
}

// ReadHeld reads it.
func ReadReplicateResponse(body []byte) (a ReplicateResponse, err error) {
	r := wire.NewReader(body)
	a = ReplicateResponse{r.Uvarint(), r.Bool()}
	return a, r.End()
}

// A Find is the body of OpFind: what is there of a key?
type LinearGet struct {
	CacheKey
	Generation uint64 // of the asker's group, if an answer by any epoch of it will do; else 0
	Epoch      uint64 // by which the asker goes
	PrimaryOnly      bool   // the primary shall answer, since another owner could not
	LoadID       uint64 // names a call that can make the value if there is none, or with Loads its load; 0: it cannot
	AwaitedLoad      uint64 // the load for which the asker has waited so far; 0: for none
	Keepalive      bool   // the asker only says that its load still runs

	// Stamp is that of a cell of which the asker wants to know whether the primary has it. Zero: of none.
	Stamp LinearVersion
}

// Append appends the body.
func (q *LinearGet) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, q.Cache), q.Key)
	b = wire.AppendUvarint(b, q.Epoch)
	b = wire.AppendUint64(wire.AppendBool(b, q.PrimaryOnly), q.LoadID)
	b = wire.AppendBool(wire.AppendUint64(b, q.AwaitedLoad), q.Keepalive)
	return wire.AppendUint64(appendLinearVersion(b, q.Stamp), q.Generation)
}

// ReadFind reads it.
func ReadLinearGet(body []byte) (q LinearGet, err error) {
	r := wire.NewReader(body)
	q = LinearGet{CacheKey: CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)}, Epoch: r.Uvarint(), PrimaryOnly: r.Bool(), LoadID: r.Uint64(), AwaitedLoad: r.Uint64(), Keepalive: r.Bool(), Stamp: readLinearVersion(&r)}
	q.Generation = r.Uint64()
	return q, r.End()
}

// Answers to OpFind and OpChange. The numbers are fixed for ever.
const (
	ResponseNotOwner uint8 = iota // the receiver cannot answer; it goes by the epoch that follows
	ResponseNeedPrimary                  // only the primary can
	ResponseEntry                   // a cell follows
	ResponseAbsent
	ResponseLoad    // the asker shall load the value; Cell.Op is the number of the load
	ResponseLoading // another member does, and the asker asks again: the number of the load is the operation of the cell
	ResponseRetry   // it takes a moment: the asker asks again
	ResponseFailed  // an error follows
	ResponseDone    // the version of the cell is that of the change
	ResponseExpired // Change.Sent is too long ago; the receiver's clock follows
	numResponseKinds
)

// An Answer is the reply to OpFind and OpChange.
type Response struct {
	Kind  uint8
	Epoch uint64
	Entry  LinearEntry
	Err   error
	Clock time.Duration // of AnswerExpired
}

// Append appends the reply.
func (a *Response) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendByte(b, a.Kind), a.Epoch)
	switch a.Kind {
	case ResponseEntry, ResponseLoad, ResponseLoading, ResponseDone:
		b = a.Entry.Append(b)
	case ResponseFailed:
		b = AppendError(b, a.Err)
	case ResponseExpired:
		b = wire.AppendDuration(b, a.Clock)
	}
	return b
}

// ReadAnswer reads it.
func ReadResponse(body []byte) (a Response, err error) {
	r := wire.NewReader(body)
	a = Response{Kind: r.Byte(), Epoch: r.Uvarint()}
	switch {
	case a.Kind >= numResponseKinds:
		r.Fail("answer")
	case slices.Contains([]uint8{ResponseEntry, ResponseLoad, ResponseLoading, ResponseDone}, a.Kind):
		a.Entry = readLinearEntry(&r)
	case a.Kind == ResponseExpired:
		a.Clock = r.Duration()
	case a.Kind == ResponseFailed:
		if a.Err = ReadError(&r); a.Err == nil {
			r.Fail("error of nothing")
		}
	}
	return a, r.End()
}

// A Change is the body of OpChange: a write that the primary decides.
type LinearWrite struct {
	Epoch       uint64 // by which the asker goes
	LinearEntry        // without a stamp. Left is from when the primary decides

	Retry   bool            // it was tried in another epoch before
	Cond    bool            // only if the key's version is Base
	Base    version.Version // zero: only if there is no value
	KeepTTL bool            // it expires when the value before does
	LoadID    uint64          // the load that made the value; 0: none did
	LoadErr  error           // what became of the load instead
	Sent    time.Duration   // a lower bound of the receiver's monotonic clock when this was sent
}

// Append appends the body.
func (q *LinearWrite) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, q.Epoch)
	b = q.LinearEntry.Append(b)
	b = wire.AppendBool(wire.AppendBool(b, q.Retry), q.Cond)
	b = AppendVersion(b, q.Base)
	b = wire.AppendBool(b, q.KeepTTL)
	b = AppendError(wire.AppendUint64(b, q.LoadID), q.LoadErr)
	return wire.AppendDuration(b, q.Sent)
}

// ReadChange reads it. The value is a part of the body.
func ReadLinearWrite(body []byte) (q LinearWrite, err error) {
	r := wire.NewReader(body)
	q = LinearWrite{Epoch: r.Uvarint(), LinearEntry: readLinearEntry(&r), Retry: r.Bool(), Cond: r.Bool(), Base: ReadVersion(&r), KeepTTL: r.Bool(), LoadID: r.Uint64()}
	q.LoadErr, q.Sent = ReadError(&r), r.Duration()
	return q, r.End()
}

// A Known is a cell that all holders of its key have. OpKnown tells some of them.
type Commit struct {
	CacheKey
	Stamp LinearVersion
}

// EncodeKnown returns the body of an OpKnown.
func EncodeCommits(commits []Commit) []byte {
	b := wire.AppendUvarint(nil, uint64(len(commits)))
	for _, k := range commits {
		b = wire.AppendString(wire.AppendString(b, k.Cache), k.Key)
		b = appendLinearVersion(b, k.Stamp)
	}
	return b
}

// ReadKnown reads it.
func ReadCommits(body []byte) ([]Commit, error) {
	r := wire.NewReader(body)
	var commits []Commit
	for range r.Count(MaxBatchItems, 19) {
		commits = append(commits, Commit{CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)}, readLinearVersion(&r)})
	}
	return commits, r.End()
}

// A ShardPage is what one member gives another of a shard that this one comes to hold.
type ShardPage struct {
	Epoch  uint64 // by which the sender goes; 0: by one of another generation
	Complete    bool   // it has all that the asker lacks; else there are no cells
	Since  uint64 // if it lacks something itself, from which epoch on it has all writes; else 0
	Entries  []LinearEntry
	OpRecords []OpRecord // in the last page

	Evicted bool // something was evicted that others may have
	More    bool // the asker goes on after the last cell

	UsedCaches []string // on one page of each reply: caches that are in use, so that no snapshot may come back
}

func (p *ShardPage) append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendBool(wire.AppendUvarint(b, p.Epoch), p.Complete), p.Since)
	b = wire.AppendUvarint(b, uint64(len(p.Entries)))
	for i := range p.Entries {
		b = p.Entries[i].Append(b)
	}
	b = wire.AppendBool(wire.AppendBool(appendOpRecords(b, p.OpRecords), p.More), p.Evicted)
	b = wire.AppendUvarint(b, uint64(len(p.UsedCaches)))
	for _, cache := range p.UsedCaches {
		b = wire.AppendString(b, cache)
	}
	return b
}

func readShardPage(r *wire.Reader) (p ShardPage) {
	p.Epoch, p.Complete, p.Since = r.Uvarint(), r.Bool(), r.Uvarint()
	for range r.Count(MaxBatchItems, minLinearEntryBytes) {
		p.Entries = append(p.Entries, readLinearEntry(r))
	}
	p.OpRecords, p.More, p.Evicted = readOpRecords(r), r.Bool(), r.Bool()
	if p.More && len(p.Entries) == 0 {
		r.Fail("page of a shard")
	}
	for range r.Count(1<<16, 1) {
		p.UsedCaches = append(p.UsedCaches, r.String(MaxCacheName))
	}
	return p
}

const minShardPageBytes = 7

// EncodeShardPages is the reply to OpWant: one page of each of the first shards that were asked for.
func EncodeShardPages(pages []ShardPage) []byte {
	b := wire.AppendUvarint(nil, uint64(len(pages)))
	for i := range pages {
		b = pages[i].append(b)
	}
	return b
}

// ReadShardPages reads them. There is one at least, and at most as many as shards were asked for. Values are parts of
// the body.
func ReadShardPages(body []byte, requested int) (pages []ShardPage, err error) {
	r := wire.NewReader(body)
	for range r.Count(requested, minShardPageBytes) {
		pages = append(pages, readShardPage(&r))
	}
	if len(pages) == 0 {
		r.Fail("pages of shards")
	}
	return pages, r.End()
}

// A Want is the body of OpWant: shards that the asker holds, and of which it lacks something.
type LinearSync struct {
	Generation, Epoch uint64 // by which the asker goes
	Shards            []ShardRequest
}

// MaxWanted is how many shards one request may ask for.
const MaxLinearSyncShards = 256

// A WantedShard is one that the asker holds since an epoch. It lacks what was written before.
type ShardRequest struct {
	Shard int
	Since uint64
	After CacheKey // zero: from the beginning
}

// Append appends the body.
func (q *LinearSync) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.Generation)
	b = wire.AppendUvarint(wire.AppendUvarint(b, q.Epoch), uint64(len(q.Shards)))
	for _, w := range q.Shards {
		b = wire.AppendUvarint(wire.AppendUint16(b, uint16(w.Shard)), w.Since)
		b = wire.AppendString(wire.AppendString(b, w.After.Cache), w.After.Key)
	}
	return b
}

// ReadWant reads it.
func ReadLinearSync(body []byte) (q LinearSync, err error) {
	r := wire.NewReader(body)
	q.Generation, q.Epoch = r.Uint64(), r.Uvarint()
	for range r.Count(MaxLinearSyncShards, 5) {
		q.Shards = append(q.Shards, ShardRequest{readShard(&r), r.Uvarint(), CacheKey{r.String(MaxCacheName), r.String(MaxKeyBytes)}})
	}
	return q, r.End()
}

// A List is the body of OpList: keys of a cache that have a value.
type LinearScan struct {
	Epoch uint64 // by which the asker goes
	Scan
	ForClear bool // what is being loaded is older than what will be there
}

// Append appends the body.
func (q *LinearScan) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUvarint(b, q.Epoch), q.ForClear)
	return q.Scan.Append(b)
}

// ReadList reads it.
func ReadLinearScan(body []byte) (q LinearScan, err error) {
	r := wire.NewReader(body)
	q.Epoch, q.ForClear = r.Uvarint(), r.Bool()
	if r.Err() != nil {
		return q, r.Err()
	}
	q.Scan, err = ReadScan(r.Rest())
	return q, err
}

// A Listed is the reply to OpList.
type LinearScanResponse struct {
	Epoch   uint64        // by which the receiver goes
	Rejected []int         // shards that it does not decide about
	Used    bool          // something was written to the cache that no snapshot brought back
	Count   int           // of keys, when they are counted
	Entries   []LinearEntry // without their values unless these are wanted, in the order of their places
	Next    Cursor        // of the first that is not among them; zero: that was all
}

// Append appends the reply.
func (a *LinearScanResponse) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUvarint(b, a.Epoch), uint64(len(a.Rejected)))
	for _, shard := range a.Rejected {
		b = wire.AppendUint16(b, uint16(shard))
	}
	b = wire.AppendUvarint(wire.AppendUvarint(wire.AppendBool(b, a.Used), uint64(a.Count)), uint64(len(a.Entries)))
	for i := range a.Entries {
		b = a.Entries[i].Append(b)
	}
	return appendCursor(b, a.Next)
}

// ReadListed reads it. Values are parts of the body.
func ReadLinearScanResponse(body []byte) (a LinearScanResponse, err error) {
	r := wire.NewReader(body)
	a.Epoch = r.Uvarint()
	for range r.Count(ring.Shards, 2) {
		a.Rejected = append(a.Rejected, readShard(&r))
	}
	a.Used, a.Count = r.Bool(), int(min(r.Uvarint(), 1<<48))
	for range r.Count(MaxScanKeys, minLinearEntryBytes) {
		a.Entries = append(a.Entries, readLinearEntry(&r))
	}
	a.Next = readCursor(&r)
	return a, r.End()
}

// ArchiveBytes is about how much one body has of linearizable caches for a snapshot, or from one. A cell may have more.
const LinearSnapshotBytes = 4 << 20

// An Archive is the body of OpArchive, which any member of the group answers: with a Listed, or with a Restored.
type LinearSnapshot struct {
	From  Cursor // from which on cells are wanted, of all caches
	Restore  bool   // these come from a snapshot instead
	DryRun   bool   // nothing is to be written
	Entries []LinearEntry
}

// Append appends the body.
func (q *LinearSnapshot) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendBool(appendCursor(b, q.From), q.Restore), q.DryRun)
	b = wire.AppendUvarint(b, uint64(len(q.Entries)))
	for i := range q.Entries {
		b = q.Entries[i].Append(b)
	}
	return b
}

// ReadArchive reads it. Values are parts of the body.
func ReadLinearSnapshot(body []byte) (q LinearSnapshot, err error) {
	r := wire.NewReader(body)
	q.From, q.Restore, q.DryRun = readCursor(&r), r.Bool(), r.Bool()
	for range r.Count(MaxScanKeys, minLinearEntryBytes) {
		q.Entries = append(q.Entries, readLinearEntry(&r))
	}
	return q, r.End()
}
