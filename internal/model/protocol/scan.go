package protocol

import (
	"cmp"
	"iter"
	"math/bits"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// MaxScanKeys is the maximum number of keys in the reply to an OpScan.
const MaxScanKeys = 1 << 12

// A Cursor is a position in the scan order of a cache's keys. Keys are ordered
// by hash, and keys with equal hashes are ordered as strings. The zero Cursor
// precedes all keys.
type Cursor struct {
	Hash uint64
	Key  string
}

// Compare returns -1 if p precedes q, 0 if they are equal, and +1 if p follows
// q.
func (p Cursor) Compare(q Cursor) int {
	return cmp.Or(cmp.Compare(p.Hash, q.Hash), cmp.Compare(p.Key, q.Key))
}

// A ShardSet is a set of shards, stored as a bitmap.
type ShardSet [ring.Shards / 8]byte

// Add adds shard to the set.
func (s *ShardSet) Add(shard int) { s[shard/8] |= 1 << (shard % 8) }

// AddAll adds the shards of other to the set.
func (s *ShardSet) AddAll(other *ShardSet) {
	for i, b := range other {
		s[i] |= b
	}
}

// Remove removes shard from the set.
func (s *ShardSet) Remove(shard int) { s[shard/8] &^= 1 << (shard % 8) }

// Has reports whether a shard is in the set.
func (s *ShardSet) Has(shard int) bool { return s[shard/8]&(1<<(shard%8)) != 0 }

// All returns the shards in the set, in increasing order.
func (s *ShardSet) All() iter.Seq[int] {
	return func(yield func(int) bool) {
		for i, b := range s {
			for ; b != 0; b &= b - 1 {
				if !yield(i*8 + bits.TrailingZeros8(b)) {
					return
				}
			}
		}
	}
}

// Len returns the number of shards in the set.
func (s *ShardSet) Len() (count int) {
	for _, b := range s {
		count += bits.OnesCount8(b)
	}
	return count
}

// A Scan is the body of an OpScan.
type Scan struct {
	Cache  string
	Prefix string   // selects the keys that start with it; ignored by a count
	From   Cursor   // position at which to start, inclusive
	Limit  int      // maximum number of keys, or 0 to count the keys of whole shards
	Shards ShardSet // shards to scan
	Values bool     // whether to return entries along with the keys
}

// Append appends the body of an OpScan.
func (s *Scan) Append(b []byte) []byte {
	b = wire.AppendString(wire.AppendString(b, s.Cache), s.Prefix)
	b = appendCursor(b, s.From)
	b = wire.AppendUvarint(b, uint64(s.Limit))
	b = append(b, s.Shards[:]...)
	if s.Values {
		b = wire.AppendBool(b, true)
	}
	return b
}

// ReadScan decodes the body of an OpScan.
func ReadScan(body []byte) (s Scan, err error) {
	r := wire.NewReader(body)
	s.Cache = r.String(MaxCacheName)
	s.Prefix = r.String(MaxKeyBytes)
	s.From = readCursor(&r)
	s.Limit = int(min(r.Uvarint(), MaxScanKeys))
	for i := range s.Shards {
		s.Shards[i] = r.Byte()
	}
	if r.Len() > 0 {
		s.Values = r.Bool()
	}
	return s, r.End()
}

// A ScanResponse is the reply to an OpScan.
type ScanResponse struct {
	Next     Cursor       // position to resume at, or zero if the scan is complete
	Rejected []int        // shards that the responder does not own or has not synced
	Counts   []ShardCount // counts of the non-empty shards, if Scan.Limit was 0
	Keys     []string
	Entries  []Entry // entries for Keys, if Scan.Values was set
}

// A ShardCount summarizes the keys of a cache in one shard.
type ShardCount struct {
	Shard  int
	Keys   int
	Digest uint64 // digest of the set of keys
}

// Append appends the reply to an OpScan.
func (s *ScanResponse) Append(b []byte, t *EntryCodec) []byte {
	b = appendCursor(b, s.Next)
	b = wire.AppendUvarint(b, uint64(len(s.Rejected)))
	for _, shard := range s.Rejected {
		b = wire.AppendUint16(b, uint16(shard))
	}
	b = wire.AppendUvarint(b, uint64(len(s.Counts)))
	for _, c := range s.Counts {
		b = wire.AppendUint16(b, uint16(c.Shard))
		b = wire.AppendUvarint(b, uint64(c.Keys))
		b = wire.AppendUint64(b, c.Digest)
	}
	b = wire.AppendUvarint(b, uint64(len(s.Keys)))
	for _, key := range s.Keys {
		b = wire.AppendString(b, key)
	}
	for i := range s.Entries {
		b = t.AppendEntry(b, &s.Entries[i])
	}
	return b
}

// ReadScanResponse decodes the reply to an OpScan. The values of the entries
// alias body.
func ReadScanResponse(body []byte, t *EntryCodec) (s ScanResponse, err error) {
	r := wire.NewReader(body)
	s.Next = readCursor(&r)
	s.Rejected = make([]int, r.Count(ring.Shards, 2))
	for i := range s.Rejected {
		s.Rejected[i] = readShard(&r)
	}
	s.Counts = make([]ShardCount, r.Count(ring.Shards, 11))
	for i := range s.Counts {
		s.Counts[i] = ShardCount{readShard(&r), int(min(r.Uvarint(), 1<<31-1)), r.Uint64()}
	}
	s.Keys = make([]string, r.Count(MaxScanKeys, 1))
	for i := range s.Keys {
		s.Keys[i] = r.String(MaxKeyBytes)
	}
	if r.Len() > 0 {
		s.Entries = make([]Entry, len(s.Keys))
		for i := range s.Entries {
			s.Entries[i] = t.ReadEntry(&r)
		}
	}
	return s, r.End()
}

func appendCursor(b []byte, p Cursor) []byte {
	return wire.AppendString(wire.AppendUint64(b, p.Hash), p.Key)
}

func readCursor(r *wire.Reader) Cursor {
	return Cursor{r.Uint64(), r.String(MaxKeyBytes)}
}
