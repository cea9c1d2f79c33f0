package protocol

import (
	"math"
	"slices"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// A holder that lacks something of a shard asks another one for it, page by
// page: a joiner, one that takes over from a leaver or from the dead, one that
// was paused or cut off, and one that missed a write. It tells what it has, as
// a list of fingerprints, and gets what differs: so a copy that was broken off
// goes on where it was, and a second source sends what the first did not have.
// Versions decide what wins, never the sender.

const (
	SyncShards  = 1024    // in one request at most
	maxSyncHave = 1 << 22 // of one shard that are read
)

const (
	MaxCompared = 1024 // shards in one request
)

// A ShardHave is one shard in a request, and what the asker has of it.
type ShardHave struct {
	Shard   int
	Have    []uint64                   // fingerprints
	Cleared map[string]version.Version // when each cache was cleared last, so that both sides know it afterwards
}

// A Sync is the body of OpSync and OpCopy.
type Sync struct {
	Term   uint32      // the asker's; OpCopy has none
	Shards []ShardHave // what the asker has of them
	After  uint64      // from which place on it asks for the first
	Hot    bool        // it asks only for what is hot
}

// Append appends the body.
func (q *Sync) Append(b []byte) []byte {
	size := 20
	for _, s := range q.Shards {
		size += 8 + 8*len(s.Have) + 32*len(s.Cleared)
	}
	b = wire.AppendUvarint(slices.Grow(b, size), uint64(q.Term))
	b = wire.AppendUint64(b, q.After)
	b = wire.AppendBool(b, q.Hot)
	b = wire.AppendUvarint(b, uint64(len(q.Shards)))
	for _, s := range q.Shards {
		b = wire.AppendUint16(b, uint16(s.Shard))
		b = wire.AppendUvarint(b, uint64(len(s.Have)))
		for _, f := range s.Have {
			b = wire.AppendUint64(b, f)
		}
		b = appendCleared(b, s.Cleared)
	}
	return b
}

// ReadSync reads the body of an OpSync or OpCopy.
func ReadSync(body []byte) (q Sync, err error) {
	r := wire.NewReader(body)
	q.Term, q.After, q.Hot = readTerm(&r), r.Uint64(), r.Bool()
	q.Shards = make([]ShardHave, r.Count(SyncShards, 4))
	for i := range q.Shards {
		s := &q.Shards[i]
		s.Shard = readShard(&r)
		s.Have = make([]uint64, r.Count(maxSyncHave, 8))
		for j := range s.Have {
			s.Have[j] = r.Uint64()
		}
		s.Cleared = readCleared(&r)
	}
	return q, r.End()
}

func appendCleared(b []byte, cleared map[string]version.Version) []byte {
	b = wire.AppendUvarint(b, uint64(len(cleared)))
	for name, floor := range cleared {
		b = wire.AppendString(b, name)
		b = AppendVersion(b, floor)
	}
	return b
}

func readCleared(r *wire.Reader) map[string]version.Version {
	count := r.Count(maxSpaces, 17)
	if count == 0 {
		return nil
	}
	cleared := make(map[string]version.Version, count)
	for range count {
		name := r.String(MaxCacheName)
		cleared[name] = ReadVersion(r)
	}
	return cleared
}

func readTerm(r *wire.Reader) uint32 {
	term := r.Uvarint()
	if term > math.MaxUint32 {
		r.Fail("term")
	}
	return uint32(term)
}

func appendMembers(b []byte, incarnations []uint64) []byte {
	b = wire.AppendUvarint(b, uint64(len(incarnations)))
	for _, m := range incarnations {
		b = wire.AppendUint64(b, m)
	}
	return b
}

func readMembers(r *wire.Reader) []uint64 {
	incarnations := make([]uint64, r.Count(maxRelayed, 8))
	for i := range incarnations {
		incarnations[i] = r.Uint64()
	}
	return incarnations
}

func readShard(r *wire.Reader) int {
	shard := int(r.Uint16())
	if shard >= ring.Shards {
		r.Fail("shard")
		return 0
	}
	return shard
}

func appendMarks(b []byte, marks []version.Mark) []byte {
	b = wire.AppendUvarint(b, uint64(len(marks)))
	for _, m := range marks {
		b = wire.AppendUint64(b, m.Stamper)
		b = wire.AppendUvarint(b, m.UpTo)
		b = wire.AppendUvarint(b, uint64(len(m.Beyond)))
		for _, n := range m.Beyond {
			b = wire.AppendUvarint(b, n.First)
			b = wire.AppendUvarint(b, n.Last-n.First)
		}
	}
	return b
}

func readMarks(r *wire.Reader) []version.Mark {
	marks := make([]version.Mark, r.Count(version.MaxStampers, 10))
	for i := range marks {
		m := &marks[i]
		m.Stamper, m.UpTo = r.Uint64(), r.Uvarint()
		for range r.Count(version.MaxSpans, 2) {
			first, more := r.Uvarint(), r.Uvarint()
			if first+more < first {
				r.Fail("run of writes")
			}
			m.Add(version.Span{First: first, Last: first + more})
		}
	}
	return marks
}

// Records of a page. The numbers are fixed for ever.
const (
	SyncHead     uint8 = iota + 1 // a shard begins: how far its source is
	SyncEntry                     // an entry of it
	syncTail                      // its floors, and what the source lacks
	SyncOmitted                   // an entry of it without its value, which is too large
	SyncWaits                     // members that its source has yet to hear itself
	syncLongTail                  // syncTail, and then GC floors of caches and keys
	SyncExpiry                    // the current expiry of an idle-TTL entry that the requester already holds
)

// A SyncFloors is the bounds below which a shard refuses entries.
type SyncFloors struct {
	Gc    version.Floors             // what was forgotten
	Clear map[string]version.Version // when each cache was cleared last
}

// A SyncRecord is one part of a page of a sync.
type SyncRecord struct {
	Kind  uint8
	Shard int            // of SyncHead, SyncWaits and syncTail
	Marks []version.Mark // of SyncHead

	Cache, Key string // of SyncEntry, SyncOmitted and SyncExpiry
	Heat       uint8  // of SyncEntry
	Entry      Entry

	Floors SyncFloors // of syncTail
	Lacks  []uint64   // of syncTail; what the asker has and the source has not, by fingerprint
	Waits  []uint64   // of SyncWaits; incarnations
}

// AppendSyncHead begins a shard on a page of a sync.
func AppendSyncHead(b []byte, shard int, marks []version.Mark) []byte {
	return appendMarks(wire.AppendUint16(wire.AppendByte(b, SyncHead), uint16(shard)), marks)
}

// AppendSyncWaits says which members the source of a shard has yet to hear itself. It follows the head.
func AppendSyncWaits(b []byte, shard int, waits []uint64) []byte {
	return appendMembers(wire.AppendUint16(wire.AppendByte(b, SyncWaits), uint16(shard)), waits)
}

// AppendSyncTail ends a shard on a page of a sync.
func AppendSyncTail(b []byte, shard int, f SyncFloors, lacks []uint64) []byte {
	kind := syncTail
	if len(f.Gc.Some) > 0 {
		kind = syncLongTail
	}
	b = wire.AppendByte(b, kind)
	b = wire.AppendUint16(b, uint16(shard))
	b = AppendVersion(b, f.Gc.All)
	b = appendCleared(b, f.Clear)
	b = wire.AppendUvarint(b, uint64(len(lacks)))
	for _, f := range lacks {
		b = wire.AppendUint64(b, f)
	}
	if kind == syncLongTail {
		b = appendFloors(b, f.Gc.Some)
	}
	return b
}

func appendFloors(b []byte, floors []version.Floor) []byte {
	b = wire.AppendUvarint(b, uint64(len(floors)))
	for _, f := range floors {
		b = AppendVersion(wire.AppendUint32(wire.AppendUint32(b, f.Cache), f.Key), f.At)
	}
	return b
}

func readFloors(r *wire.Reader) []version.Floor {
	floors := make([]version.Floor, r.Count(version.MaxFloors, 24))
	for i := range floors {
		f := &floors[i]
		f.Cache, f.Key, f.At = r.Uint32(), r.Uint32(), ReadVersion(r)
	}
	return floors
}

// Forget leaves a floor in place of an entry that is left out.
func (f *SyncFloors) Forget(rec *SyncRecord) {
	f.Gc.Raise(version.Floor{Scope: ScopeOf(rec.Cache, rec.Key), At: rec.Entry.Order.Write}, version.MaxFloors)
}

// ScopeOf names a key to the floors of its shard.
func ScopeOf(cache, key string) version.Scope {
	keyspace := ring.Keyspace(cache)
	return version.ScopeOf(keyspace, ring.Hash(keyspace, key))
}

// A ShardMarks is how far a holder of a shard is.
type ShardMarks struct {
	Shard   int
	Cleared uint64 // digest of its clear floors
	Marks   []version.Mark
}

// A Compare is the body of OpCompare.
type Compare struct {
	Term   uint32 // the asker's
	Tells  bool   // the answerer is to fetch what it lacks
	Shards []ShardMarks
}

// Append appends the body.
func (q *Compare) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, uint64(q.Term))
	b = wire.AppendBool(b, q.Tells)
	b = wire.AppendUvarint(b, uint64(len(q.Shards)))
	for _, s := range q.Shards {
		b = wire.AppendUint16(b, uint16(s.Shard))
		b = wire.AppendUint64(b, s.Cleared)
		b = appendMarks(b, s.Marks)
	}
	return b
}

// ReadCompare reads the body of an OpCompare.
func ReadCompare(body []byte) (q Compare, err error) {
	r := wire.NewReader(body)
	q.Term, q.Tells = readTerm(&r), r.Bool()
	q.Shards = make([]ShardMarks, r.Count(MaxCompared, 11))
	for i := range q.Shards {
		q.Shards[i] = ShardMarks{readShard(&r), r.Uint64(), readMarks(&r)}
	}
	return q, r.End()
}

// A Verdict is the answer to a comparison of one shard.
type Verdict struct {
	Says  uint8    // YouLack and those after it, together
	Waits []uint64 // the members that the answerer has yet to hear itself, by incarnation
}

// EncodeVerdicts returns the reply to an OpCompare.
func EncodeVerdicts(verdicts []Verdict) []byte {
	b := make([]byte, 0, len(verdicts))
	for _, v := range verdicts {
		if len(v.Waits) == 0 {
			b = wire.AppendByte(b, v.Says)
		} else {
			b = appendMembers(wire.AppendByte(b, v.Says|waits), v.Waits)
		}
	}
	return b
}

// ReadVerdicts reads the reply to an OpCompare of so many shards.
func ReadVerdicts(body []byte, count int) ([]Verdict, error) {
	r := wire.NewReader(body)
	verdicts := make([]Verdict, count)
	for i := range verdicts {
		v := &verdicts[i]
		if v.Says = r.Byte(); v.Says&waits != 0 {
			v.Says &^= waits
			if v.Waits = readMembers(&r); len(v.Waits) == 0 {
				r.Fail("members")
			}
		}
	}
	return verdicts, r.End()
}

// What the answer to a comparison says of a shard, as the asker sees it. The
// numbers are fixed for ever.
const (
	YouLack     uint8 = 1 << iota // the answerer lacks something that the asker has
	ILack                         // the asker lacks something
	NotHolder                     // the answerer does not hold the shard
	AskerUnseen                   // the answerer does not see that the asker holds it, in its term: writes are not sent to the asker
	waits                         // a list follows: members that the answerer has yet to hear
)
