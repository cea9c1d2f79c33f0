package protocol

import (
	"cmp"
	"iter"
	"math/bits"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// MaxScanned is how many keys one reply to an OpScan has at most.
const MaxScanKeys = 1 << 12

// A Place is a point in the order in which the keys of a cache are gone through: by their hashes,
// and those of one hash as strings. The zero Place is before all keys.
type Cursor struct {
	Hash uint64
	Key  string
}

// Compare returns -1, 0 or +1 as p is before, equal to or after q.
func (p Cursor) Compare(q Cursor) int {
	return cmp.Or(cmp.Compare(p.Hash, q.Hash), cmp.Compare(p.Key, q.Key))
}

// A ShardSet is some of all shards.
type ShardSet [ring.Shards / 8]byte

// Add adds a shard.
func (s *ShardSet) Add(shard int) { s[shard/8] |= 1 << (shard % 8) }

// Remove removes a shard.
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

// Len returns how many shards there are in the set.
func (s *ShardSet) Len() (count int) {
	for _, b := range s {
		count += bits.OnesCount8(b)
	}
	return count
}

// A Scan is the body of OpScan.
type Scan struct {
	Cache  string
	From   Cursor   // the first that is of interest
	Limit  int      // keys in the reply; 0: keys are counted instead, in whole shards
	Shards ShardSet // that the receiver is to look into
	Values bool     // what is held of the keys is wanted as well
}

// Append appends the body of an OpScan.
func (s *Scan) Append(b []byte) []byte {
	b = wire.AppendString(b, s.Cache)
	b = appendCursor(b, s.From)
	b = wire.AppendUvarint(b, uint64(s.Limit))
	b = append(b, s.Shards[:]...)
	if s.Values {
		b = wire.AppendBool(b, true)
	}
	return b
}

// ReadScan reads the body of an OpScan.
func ReadScan(body []byte) (s Scan, err error) {
	r := wire.NewReader(body)
	s.Cache, s.From = r.String(MaxCacheName), readCursor(&r)
	s.Limit = int(min(r.Uvarint(), MaxScanKeys))
	for i := range s.Shards {
		s.Shards[i] = r.Byte()
	}
	if r.Len() > 0 {
		s.Values = r.Bool()
	}
	return s, r.End()
}

// A Scanned is the reply to an OpScan.
type ScanResponse struct {
	Next     Cursor       // nothing was looked at from there on; zero: all was
	Rejected []int        // shards that the answerer does not hold, or not all of
	Counts   []ShardCount // of the shards that have keys, when keys are counted
	Keys     []string
	Entries  []Entry // of these keys, when they are wanted
}

// A ShardCount summarizes the keys of a cache in one shard.
type ShardCount struct {
	Shard  int
	Keys   int
	Digest uint64 // of the set of keys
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

// ReadScanned reads the reply to an OpScan. Values are parts of it, not copies.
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
