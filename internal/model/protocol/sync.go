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
	MaxSyncShards   = 1024    // in one request at most
	maxFingerprints = 1 << 22 // of one shard that are read
)

const (
	MaxCompareShards = 1024 // shards in one request
)

// A ShardHave is one shard in a request, and what the asker has of it.
type ShardInventory struct {
	Shard        int
	Fingerprints []uint64                   // fingerprints
	Cleared      map[string]version.Version // when each cache was cleared last, so that both sides know it afterwards
}

// A Sync is the body of OpSync and OpCopy.
type Sync struct {
	Rejoins uint32           // the asker's; OpCopy has none
	Shards  []ShardInventory // what the asker has of them
	After   uint64           // from which place on it asks for the first
	Hot     bool             // it asks only for what is hot
}

// Append appends the body.
func (q *Sync) Append(b []byte) []byte {
	size := 20
	for _, s := range q.Shards {
		size += 8 + 8*len(s.Fingerprints) + 32*len(s.Cleared)
	}
	b = wire.AppendUvarint(slices.Grow(b, size), uint64(q.Rejoins))
	b = wire.AppendUint64(b, q.After)
	b = wire.AppendBool(b, q.Hot)
	b = wire.AppendUvarint(b, uint64(len(q.Shards)))
	for _, s := range q.Shards {
		b = wire.AppendUint16(b, uint16(s.Shard))
		b = wire.AppendUvarint(b, uint64(len(s.Fingerprints)))
		for _, f := range s.Fingerprints {
			b = wire.AppendUint64(b, f)
		}
		b = appendCleared(b, s.Cleared)
	}
	return b
}

// ReadSync reads the body of an OpSync or OpCopy.
func ReadSync(body []byte) (q Sync, err error) {
	r := wire.NewReader(body)
	q.Rejoins, q.After, q.Hot = readRejoins(&r), r.Uint64(), r.Bool()
	q.Shards = make([]ShardInventory, r.Count(MaxSyncShards, 4))
	for i := range q.Shards {
		s := &q.Shards[i]
		s.Shard = readShard(&r)
		s.Fingerprints = make([]uint64, r.Count(maxFingerprints, 8))
		for j := range s.Fingerprints {
			s.Fingerprints[j] = r.Uint64()
		}
		s.Cleared = readCleared(&r)
	}
	return q, r.End()
}

func appendCleared(b []byte, cleared map[string]version.Version) []byte {
	b = wire.AppendUvarint(b, uint64(len(cleared)))
	for name, watermark := range cleared {
		b = wire.AppendString(b, name)
		b = AppendVersion(b, watermark)
	}
	return b
}

func readCleared(r *wire.Reader) map[string]version.Version {
	count := r.Count(maxNamespaces, 17)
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

func readRejoins(r *wire.Reader) uint32 {
	rejoins := r.Uvarint()
	if rejoins > math.MaxUint32 {
		r.Fail("term")
	}
	return uint32(rejoins)
}

func appendIncarnations(b []byte, incarnations []uint64) []byte {
	b = wire.AppendUvarint(b, uint64(len(incarnations)))
	for _, m := range incarnations {
		b = wire.AppendUint64(b, m)
	}
	return b
}

func readIncarnations(r *wire.Reader) []uint64 {
	incarnations := make([]uint64, r.Count(maxMembers, 8))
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

func appendVersionVector(b []byte, vector []version.VectorEntry) []byte {
	b = wire.AppendUvarint(b, uint64(len(vector)))
	for _, m := range vector {
		b = wire.AppendUint64(b, m.Origin)
		b = wire.AppendUvarint(b, m.UpTo)
		b = wire.AppendUvarint(b, uint64(len(m.Beyond)))
		for _, n := range m.Beyond {
			b = wire.AppendUvarint(b, n.First)
			b = wire.AppendUvarint(b, n.Last-n.First)
		}
	}
	return b
}

func readVersionVector(r *wire.Reader) []version.VectorEntry {
	vector := make([]version.VectorEntry, r.Count(version.MaxOrigins, 10))
	for i := range vector {
		m := &vector[i]
		m.Origin, m.UpTo = r.Uint64(), r.Uvarint()
		for range r.Count(version.MaxSpans, 2) {
			first, more := r.Uvarint(), r.Uvarint()
			if first+more < first {
				r.Fail("run of writes")
			}
			m.Add(version.Span{First: first, Last: first + more})
		}
	}
	return vector
}

// Records of a page. The numbers are fixed for ever.
const (
	SyncHead     uint8 = iota + 1 // a shard begins: how far its source is
	SyncEntry                     // an entry of it
	syncTail                      // its floors, and what the source lacks
	SyncOmitted                   // an entry of it without its value, which is too large
	SyncAwaiting                  // members that its source has yet to hear itself
	syncLongTail                  // syncTail, and then GC floors of caches and keys
	SyncExpiry                    // the current expiry of an idle-TTL entry that the requester already holds
)

// A SyncFloors is the bounds below which a shard refuses entries.
type SyncWatermarks struct {
	GC    version.Watermarks         // what was forgotten
	Clear map[string]version.Version // when each cache was cleared last
}

// A SyncRecord is one part of a page of a sync.
type SyncRecord struct {
	Kind          uint8
	Shard         int                   // of SyncHead, SyncWaits and syncTail
	VersionVector []version.VectorEntry // of SyncHead

	Cache, Key string // of SyncEntry, SyncOmitted and SyncExpiry
	Frequency  uint8  // of SyncEntry
	Entry      Entry

	Watermarks SyncWatermarks // of syncTail
	Missing    []uint64       // of syncTail; what the asker has and the source has not, by fingerprint
	Awaiting   []uint64       // of SyncWaits; incarnations
}

// AppendSyncHead begins a shard on a page of a sync.
func AppendSyncHead(b []byte, shard int, vector []version.VectorEntry) []byte {
	return appendVersionVector(wire.AppendUint16(wire.AppendByte(b, SyncHead), uint16(shard)), vector)
}

// AppendSyncWaits says which members the source of a shard has yet to hear itself. It follows the head.
func AppendSyncAwaiting(b []byte, shard int, awaiting []uint64) []byte {
	return appendIncarnations(wire.AppendUint16(wire.AppendByte(b, SyncAwaiting), uint16(shard)), awaiting)
}

// AppendSyncTail ends a shard on a page of a sync.
func AppendSyncTail(b []byte, shard int, f SyncWatermarks, missing []uint64) []byte {
	kind := syncTail
	if len(f.GC.Scoped) > 0 {
		kind = syncLongTail
	}
	b = wire.AppendByte(b, kind)
	b = wire.AppendUint16(b, uint16(shard))
	b = AppendVersion(b, f.GC.All)
	b = appendCleared(b, f.Clear)
	b = wire.AppendUvarint(b, uint64(len(missing)))
	for _, f := range missing {
		b = wire.AppendUint64(b, f)
	}
	if kind == syncLongTail {
		b = appendWatermarks(b, f.GC.Scoped)
	}
	return b
}

func appendWatermarks(b []byte, watermarks []version.Watermark) []byte {
	b = wire.AppendUvarint(b, uint64(len(watermarks)))
	for _, f := range watermarks {
		b = AppendVersion(wire.AppendUint32(wire.AppendUint32(b, f.Cache), f.Key), f.At)
	}
	return b
}

func readWatermarks(r *wire.Reader) []version.Watermark {
	watermarks := make([]version.Watermark, r.Count(version.MaxWatermarks, 24))
	for i := range watermarks {
		f := &watermarks[i]
		f.Cache, f.Key, f.At = r.Uint32(), r.Uint32(), ReadVersion(r)
	}
	return watermarks
}

// Forget leaves a floor in place of an entry that is left out.
func (f *SyncWatermarks) RaiseFor(rec *SyncRecord) {
	f.GC.Raise(version.Watermark{Scope: ScopeOf(rec.Cache, rec.Key), At: rec.Entry.Order.Write}, version.MaxWatermarks)
}

// ScopeOf names a key to the floors of its shard.
func ScopeOf(cache, key string) version.Scope {
	keyspace := ring.Keyspace(cache)
	return version.ScopeOf(keyspace, ring.Hash(keyspace, key))
}

// A ShardMarks is how far a holder of a shard is.
type ShardVector struct {
	Shard         int
	Cleared       uint64 // digest of its clear floors
	VersionVector []version.VectorEntry
}

// A Compare is the body of OpCompare.
type Compare struct {
	Rejoins uint32 // the asker's
	Notify  bool   // the answerer is to fetch what it lacks
	Shards  []ShardVector
}

// Append appends the body.
func (q *Compare) Append(b []byte) []byte {
	b = wire.AppendUvarint(b, uint64(q.Rejoins))
	b = wire.AppendBool(b, q.Notify)
	b = wire.AppendUvarint(b, uint64(len(q.Shards)))
	for _, s := range q.Shards {
		b = wire.AppendUint16(b, uint16(s.Shard))
		b = wire.AppendUint64(b, s.Cleared)
		b = appendVersionVector(b, s.VersionVector)
	}
	return b
}

// ReadCompare reads the body of an OpCompare.
func ReadCompare(body []byte) (q Compare, err error) {
	r := wire.NewReader(body)
	q.Rejoins, q.Notify = readRejoins(&r), r.Bool()
	q.Shards = make([]ShardVector, r.Count(MaxCompareShards, 11))
	for i := range q.Shards {
		q.Shards[i] = ShardVector{readShard(&r), r.Uint64(), readVersionVector(&r)}
	}
	return q, r.End()
}

// A Verdict is the answer to a comparison of one shard.
type Verdict struct {
	Flags    uint8    // YouLack and those after it, together
	Awaiting []uint64 // the members that the answerer has yet to hear itself, by incarnation
}

// EncodeVerdicts returns the reply to an OpCompare.
func EncodeVerdicts(verdicts []Verdict) []byte {
	b := make([]byte, 0, len(verdicts))
	for _, v := range verdicts {
		if len(v.Awaiting) == 0 {
			b = wire.AppendByte(b, v.Flags)
		} else {
			b = appendIncarnations(wire.AppendByte(b, v.Flags|verdictAwaiting), v.Awaiting)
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
		if v.Flags = r.Byte(); v.Flags&verdictAwaiting != 0 {
			v.Flags &^= verdictAwaiting
			if v.Awaiting = readIncarnations(&r); len(v.Awaiting) == 0 {
				r.Fail("members")
			}
		}
	}
	return verdicts, r.End()
}

// What the answer to a comparison says of a shard, as the asker sees it. The
// numbers are fixed for ever.
const (
	ResponderBehind  uint8 = 1 << iota // the answerer lacks something that the asker has
	RequesterBehind                    // the asker lacks something
	NotReplica                         // the answerer does not hold the shard
	RequesterUnknown                   // the answerer does not see that the asker holds it, in its term: writes are not sent to the asker
	verdictAwaiting                    // a list follows: members that the answerer has yet to hear
)
