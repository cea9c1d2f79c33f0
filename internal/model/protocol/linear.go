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
	V     version.Version
}

// Compare returns -1, 0 or 1 as s is before, equal to or after o.
func (s LinearVersion) Compare(o LinearVersion) int {
	return cmp.Or(cmp.Compare(s.Epoch, o.Epoch), s.V.Compare(o.V))
}

func appendStamp(b []byte, s LinearVersion) []byte {
	return AppendVersion(wire.AppendUvarint(b, s.Epoch), s.V)
}

func readStamp(r *wire.Reader) LinearVersion { return LinearVersion{r.Uvarint(), ReadVersion(r)} }

// A Name is a key of a cache.
type Name struct{ Cache, Key string }

// Flags of a cell beside those of an entry. The numbers are fixed for ever.
const (
	FlagRestored  = 1 << 3 // it came from a snapshot
	FlagEvictable = 1 << 4 // it can be loaded again: it may be dropped to make room
	FlagPending   = 1 << 5 // it is not known that all holders of the key have it
	FlagPassing   = 1 << 6 // it was loaded for callers that wait, and is not to be kept
	FlagBack      = 1 << 7 // it puts back what there was before a write that is refused
)

// A Cell is what is held of a key.
type LinearEntry struct {
	Name
	Stamp LinearVersion
	Op    uint64 // the operation that wrote it
	Flags uint8
	Tag   uint16
	Left  time.Duration // until it expires; 0: it does not
	Value []byte

	Kept version.Version // with FlagBack: that of the value that it puts back
}

// Version returns the version by which callers know the value.
func (c *LinearEntry) Version() version.Version {
	if c.Flags&FlagBack != 0 {
		return c.Kept
	}
	return c.Stamp.V
}

// IsValue reports whether the key has a value by the cell.
func (c *LinearEntry) IsValue() bool { return c.Flags&(FlagTombstone|FlagNegative) == 0 }

// Append appends the cell.
func (c *LinearEntry) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, c.Cache), c.Key)
	b = appendStamp(b, c.Stamp)
	b = wire.AppendUint64(b, c.Op)
	b = wire.AppendUint16(wire.AppendByte(b, c.Flags), c.Tag)
	b = wire.AppendDuration(b, c.Left)
	b = wire.AppendBytes(b, c.Value)
	if c.Flags&FlagBack != 0 {
		b = AppendVersion(b, c.Kept)
	}
	return b
}

// leastCell is how many bytes a cell has at least.
const leastCell = 32

// readCell reads a cell. Its value is a part of what is read.
func readCell(r *wire.Reader) LinearEntry {
	c := LinearEntry{
		Name:  Name{r.String(MaxCacheName), r.String(MaxKeyBytes)},
		Stamp: readStamp(r), Op: r.Uint64(), Flags: r.Byte(), Tag: r.Uint16(),
		Left: min(max(r.Duration(), 0), MaxTTL), Value: r.Bytes(MaxValueBytes),
	}
	if c.Flags&FlagBack != 0 {
		c.Kept = ReadVersion(r)
	}
	return c
}

// A Trace is an operation whose cell a member has got.
type Trace struct {
	Op   uint64
	V    version.Version // of the cell
	Done bool            // it is known that all holders got it
}

func appendTraces(b []byte, traces []Trace) []byte {
	b = wire.AppendUvarint(b, uint64(len(traces)))
	for _, t := range traces {
		b = wire.AppendBool(AppendVersion(wire.AppendUint64(b, t.Op), t.V), t.Done)
	}
	return b
}

func readTraces(r *wire.Reader) (traces []Trace) {
	for range r.Count(MaxBatchItems, 25) {
		traces = append(traces, Trace{r.Uint64(), ReadVersion(r), r.Bool()})
	}
	return traces
}

// A Hold is the body of OpHold: what a primary sends to all holders of a key.
type Hold struct {
	Generation, Epoch uint64 // the primary goes by them
	Final             bool   // the cell cannot be undone, so it is taken also where there is no room
	Cell              LinearEntry
}

// Append appends the body.
func (q *Hold) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUint64(b, q.Generation), q.Epoch)
	return q.Cell.Append(wire.AppendBool(b, q.Final))
}

// ReadHold reads it. The value is a part of the body.
func ReadHold(body []byte) (q Hold, err error) {
	r := wire.NewReader(body)
	q = Hold{Generation: r.Uint64(), Epoch: r.Uvarint(), Final: r.Bool(), Cell: readCell(&r)}
	return q, r.End()
}

// A Held is the reply to OpHold.
type Held struct {
	Epoch uint64 // by which the receiver goes; 0: by one of another generation
	Full  bool   // it has no room
}

// Append appends the reply.
func (a *Held) Append(b []byte) []byte {
	return wire.AppendBool(wire.AppendUvarint(b, a.Epoch), a.Full)
}

// ReadHeld reads it.
func ReadHeld(body []byte) (a Held, err error) {
	r := wire.NewReader(body)
	a = Held{r.Uvarint(), r.Bool()}
	return a, r.End()
}

// A Find is the body of OpFind: what is there of a key?
type Find struct {
	Name
	Generation uint64 // of the asker's group, if an answer by any epoch of it will do; else 0
	Epoch      uint64 // by which the asker goes
	First      bool   // the primary shall answer, since another owner could not
	Load       uint64 // names a call that can make the value if there is none, or with Loads its load; 0: it cannot
	Waits      uint64 // the load for which the asker has waited so far; 0: for none
	Loads      bool   // the asker only says that its load still runs

	// Stamp is that of a cell of which the asker wants to know whether the primary has it. Zero: of none.
	Stamp LinearVersion
}

// Append appends the body.
func (q *Find) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, q.Cache), q.Key)
	b = wire.AppendUvarint(b, q.Epoch)
	b = wire.AppendUint64(wire.AppendBool(b, q.First), q.Load)
	b = wire.AppendBool(wire.AppendUint64(b, q.Waits), q.Loads)
	return wire.AppendUint64(appendStamp(b, q.Stamp), q.Generation)
}

// ReadFind reads it.
func ReadFind(body []byte) (q Find, err error) {
	r := wire.NewReader(body)
	q = Find{Name: Name{r.String(MaxCacheName), r.String(MaxKeyBytes)}, Epoch: r.Uvarint(), First: r.Bool(), Load: r.Uint64(), Waits: r.Uint64(), Loads: r.Bool(), Stamp: readStamp(&r)}
	q.Generation = r.Uint64()
	return q, r.End()
}

// Answers to OpFind and OpChange. The numbers are fixed for ever.
const (
	AnswerElsewhere uint8 = iota // the receiver cannot answer; it goes by the epoch that follows
	AnswerFirst                  // only the primary can
	AnswerCell                   // a cell follows
	AnswerAbsent
	AnswerLoad    // the asker shall load the value; Cell.Op is the number of the load
	AnswerLoading // another member does, and the asker asks again: the number of the load is the operation of the cell
	AnswerWorks   // it takes a moment: the asker asks again
	AnswerFailed  // an error follows
	AnswerDone    // the version of the cell is that of the change
	AnswerExpired // Change.Sent is too long ago; the receiver's clock follows
	answers
)

// An Answer is the reply to OpFind and OpChange.
type Answer struct {
	Kind  uint8
	Epoch uint64
	Cell  LinearEntry
	Err   error
	Clock time.Duration // of AnswerExpired
}

// Append appends the reply.
func (a *Answer) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendByte(b, a.Kind), a.Epoch)
	switch a.Kind {
	case AnswerCell, AnswerLoad, AnswerLoading, AnswerDone:
		b = a.Cell.Append(b)
	case AnswerFailed:
		b = AppendError(b, a.Err)
	case AnswerExpired:
		b = wire.AppendDuration(b, a.Clock)
	}
	return b
}

// ReadAnswer reads it.
func ReadAnswer(body []byte) (a Answer, err error) {
	r := wire.NewReader(body)
	a = Answer{Kind: r.Byte(), Epoch: r.Uvarint()}
	switch {
	case a.Kind >= answers:
		r.Fail("answer")
	case slices.Contains([]uint8{AnswerCell, AnswerLoad, AnswerLoading, AnswerDone}, a.Kind):
		a.Cell = readCell(&r)
	case a.Kind == AnswerExpired:
		a.Clock = r.Duration()
	case a.Kind == AnswerFailed:
		if a.Err = ReadError(&r); a.Err == nil {
			r.Fail("error of nothing")
		}
	}
	return a, r.End()
}

// A Change is the body of OpChange: a write that the primary decides.
type Change struct {
	Epoch       uint64 // by which the asker goes
	LinearEntry        // without a stamp. Left is from when the primary decides

	Again   bool            // it was tried in another epoch before
	Cond    bool            // only if the key's version is Base
	Base    version.Version // zero: only if there is no value
	KeepTTL bool            // it expires when the value before does
	Load    uint64          // the load that made the value; 0: none did
	Failed  error           // what became of the load instead
	Sent    time.Duration   // a lower bound of the receiver's monotonic clock when this was sent
}

// Append appends the body.
func (q *Change) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, q.Epoch)
	b = q.LinearEntry.Append(b)
	b = wire.AppendBool(wire.AppendBool(b, q.Again), q.Cond)
	b = AppendVersion(b, q.Base)
	b = wire.AppendBool(b, q.KeepTTL)
	b = AppendError(wire.AppendUint64(b, q.Load), q.Failed)
	return wire.AppendDuration(b, q.Sent)
}

// ReadChange reads it. The value is a part of the body.
func ReadChange(body []byte) (q Change, err error) {
	r := wire.NewReader(body)
	q = Change{Epoch: r.Uvarint(), LinearEntry: readCell(&r), Again: r.Bool(), Cond: r.Bool(), Base: ReadVersion(&r), KeepTTL: r.Bool(), Load: r.Uint64()}
	q.Failed, q.Sent = ReadError(&r), r.Duration()
	return q, r.End()
}

// A Known is a cell that all holders of its key have. OpKnown tells some of them.
type Known struct {
	Name
	Stamp LinearVersion
}

// EncodeKnown returns the body of an OpKnown.
func EncodeKnown(known []Known) []byte {
	b := wire.AppendUvarint(nil, uint64(len(known)))
	for _, k := range known {
		b = wire.AppendString(wire.AppendString(b, k.Cache), k.Key)
		b = appendStamp(b, k.Stamp)
	}
	return b
}

// ReadKnown reads it.
func ReadKnown(body []byte) ([]Known, error) {
	r := wire.NewReader(body)
	var known []Known
	for range r.Count(MaxBatchItems, 19) {
		known = append(known, Known{Name{r.String(MaxCacheName), r.String(MaxKeyBytes)}, readStamp(&r)})
	}
	return known, r.End()
}

// A ShardPage is what one member gives another of a shard that this one comes to hold.
type ShardPage struct {
	Epoch  uint64 // by which the sender goes; 0: by one of another generation
	Has    bool   // it has all that the asker lacks; else there are no cells
	Since  uint64 // if it lacks something itself, from which epoch on it has all writes; else 0
	Cells  []LinearEntry
	Traces []Trace // in the last page

	Evicted bool // something was evicted that others may have
	More    bool // the asker goes on after the last cell

	Used []string // on one page of each reply: caches that are in use, so that no snapshot may come back
}

func (p *ShardPage) append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendBool(wire.AppendUvarint(b, p.Epoch), p.Has), p.Since)
	b = wire.AppendUvarint(b, uint64(len(p.Cells)))
	for i := range p.Cells {
		b = p.Cells[i].Append(b)
	}
	b = wire.AppendBool(wire.AppendBool(appendTraces(b, p.Traces), p.More), p.Evicted)
	b = wire.AppendUvarint(b, uint64(len(p.Used)))
	for _, cache := range p.Used {
		b = wire.AppendString(b, cache)
	}
	return b
}

func readShardPage(r *wire.Reader) (p ShardPage) {
	p.Epoch, p.Has, p.Since = r.Uvarint(), r.Bool(), r.Uvarint()
	for range r.Count(MaxBatchItems, leastCell) {
		p.Cells = append(p.Cells, readCell(r))
	}
	p.Traces, p.More, p.Evicted = readTraces(r), r.Bool(), r.Bool()
	if p.More && len(p.Cells) == 0 {
		r.Fail("page of a shard")
	}
	for range r.Count(1<<16, 1) {
		p.Used = append(p.Used, r.String(MaxCacheName))
	}
	return p
}

const leastPage = 7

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
func ReadShardPages(body []byte, asked int) (pages []ShardPage, err error) {
	r := wire.NewReader(body)
	for range r.Count(asked, leastPage) {
		pages = append(pages, readShardPage(&r))
	}
	if len(pages) == 0 {
		r.Fail("pages of shards")
	}
	return pages, r.End()
}

// A Want is the body of OpWant: shards that the asker holds, and of which it lacks something.
type Want struct {
	Generation, Epoch uint64 // by which the asker goes
	Shards            []WantedShard
}

// MaxWanted is how many shards one request may ask for.
const MaxWanted = 256

// A WantedShard is one that the asker holds since an epoch. It lacks what was written before.
type WantedShard struct {
	Shard int
	Since uint64
	After Name // zero: from the beginning
}

// Append appends the body.
func (q *Want) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.Generation)
	b = wire.AppendUvarint(wire.AppendUvarint(b, q.Epoch), uint64(len(q.Shards)))
	for _, w := range q.Shards {
		b = wire.AppendUvarint(wire.AppendUint16(b, uint16(w.Shard)), w.Since)
		b = wire.AppendString(wire.AppendString(b, w.After.Cache), w.After.Key)
	}
	return b
}

// ReadWant reads it.
func ReadWant(body []byte) (q Want, err error) {
	r := wire.NewReader(body)
	q.Generation, q.Epoch = r.Uint64(), r.Uvarint()
	for range r.Count(MaxWanted, 5) {
		q.Shards = append(q.Shards, WantedShard{readShard(&r), r.Uvarint(), Name{r.String(MaxCacheName), r.String(MaxKeyBytes)}})
	}
	return q, r.End()
}

// A List is the body of OpList: keys of a cache that have a value.
type List struct {
	Epoch uint64 // by which the asker goes
	Scan
	Ground bool // what is being loaded is older than what will be there
}

// Append appends the body.
func (q *List) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUvarint(b, q.Epoch), q.Ground)
	return q.Scan.Append(b)
}

// ReadList reads it.
func ReadList(body []byte) (q List, err error) {
	r := wire.NewReader(body)
	q.Epoch, q.Ground = r.Uvarint(), r.Bool()
	if r.Err() != nil {
		return q, r.Err()
	}
	q.Scan, err = ReadScan(r.Rest())
	return q, err
}

// A Listed is the reply to OpList.
type Listed struct {
	Epoch   uint64        // by which the receiver goes
	Refused []int         // shards that it does not decide about
	Used    bool          // something was written to the cache that no snapshot brought back
	Count   int           // of keys, when they are counted
	Cells   []LinearEntry // without their values unless these are wanted, in the order of their places
	Next    Cursor        // of the first that is not among them; zero: that was all
}

// Append appends the reply.
func (a *Listed) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUvarint(b, a.Epoch), uint64(len(a.Refused)))
	for _, shard := range a.Refused {
		b = wire.AppendUint16(b, uint16(shard))
	}
	b = wire.AppendUvarint(wire.AppendUvarint(wire.AppendBool(b, a.Used), uint64(a.Count)), uint64(len(a.Cells)))
	for i := range a.Cells {
		b = a.Cells[i].Append(b)
	}
	return appendPlace(b, a.Next)
}

// ReadListed reads it. Values are parts of the body.
func ReadListed(body []byte) (a Listed, err error) {
	r := wire.NewReader(body)
	a.Epoch = r.Uvarint()
	for range r.Count(ring.Shards, 2) {
		a.Refused = append(a.Refused, readShard(&r))
	}
	a.Used, a.Count = r.Bool(), int(min(r.Uvarint(), 1<<48))
	for range r.Count(MaxScanned, leastCell) {
		a.Cells = append(a.Cells, readCell(&r))
	}
	a.Next = readPlace(&r)
	return a, r.End()
}

// ArchiveBytes is about how much one body has of linearizable caches for a snapshot, or from one. A cell may have more.
const ArchiveBytes = 4 << 20

// An Archive is the body of OpArchive, which any member of the group answers: with a Listed, or with a Restored.
type Archive struct {
	From  Cursor // from which on cells are wanted, of all caches
	Back  bool   // these come from a snapshot instead
	Dry   bool   // nothing is to be written
	Cells []LinearEntry
}

// Append appends the body.
func (q *Archive) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendBool(appendPlace(b, q.From), q.Back), q.Dry)
	b = wire.AppendUvarint(b, uint64(len(q.Cells)))
	for i := range q.Cells {
		b = q.Cells[i].Append(b)
	}
	return b
}

// ReadArchive reads it. Values are parts of the body.
func ReadArchive(body []byte) (q Archive, err error) {
	r := wire.NewReader(body)
	q.From, q.Back, q.Dry = readPlace(&r), r.Bool(), r.Bool()
	for range r.Count(MaxScanned, leastCell) {
		q.Cells = append(q.Cells, readCell(&r))
	}
	return q, r.End()
}
