package snapfile

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Types of the sections in the data blocks. The values are part of the file
// format and must not change.
const (
	partShard  uint8 = 1 // shard of the Available caches
	partIndex  uint8 = 2 // last section: shard positions and cache totals
	partLinear uint8 = 3 // page of linearizable entries, encoded as a shard
	partTags   uint8 = 4 // page of the tag table
)

// A Shard is one replica's copy of a shard, a page of entries from the
// linearizable caches, or a page of the tag table.
type Shard struct {
	// TagDeletions is not nil for a page of the tag table. In that case all other
	// fields are zero.
	TagDeletions *protocol.TagDeletions
	// Linear marks a page of linearizable entries. In that case Number,
	// VersionVector and Watermarks are zero.
	Linear bool
	Number int
	// Time is the wall-clock time at which the file's writer requested the
	// shard.
	Time          time.Time
	VersionVector []version.VectorEntry // writes that the replica had applied
	Watermarks    protocol.SyncWatermarks

	// Records holds the entries in the encoding used for shard transfers, most
	// frequently accessed first.
	Records []byte
	counts
}

// counts summarizes the contents of a shard.
type counts struct {
	Entries, Tombstones int64  // Entries includes negative entries
	Oldest, Newest      uint64 // range of version timestamps, or 0 if empty
	caches              map[string]*CacheStats
}

func (c *counts) add(rec *protocol.SyncRecord) {
	at := rec.Entry.Order.Load.Timestamp()
	c.Newest = max(c.Newest, at)
	if c.Oldest == 0 || at < c.Oldest {
		c.Oldest = at
	}
	if rec.Entry.IsTombstone() {
		c.Tombstones++
		return
	}
	c.Entries++
	stats := c.caches[rec.Cache]
	if stats == nil {
		if c.caches == nil {
			c.caches = make(map[string]*CacheStats)
		}
		stats = new(CacheStats)
		c.caches[rec.Cache] = stats
	}
	stats.Entries++
	stats.Bytes += int64(len(rec.Key) + rec.Entry.ValueLen())
}

// maxFieldSize is larger than any field that could fit in memory. A greater
// length indicates a corrupt file.
const maxFieldSize = 1 << 40

// append appends the encoded shard header, which precedes the records, to b.
func (s *Shard) append(b []byte) []byte {
	if s.Linear {
		b = wire.AppendByte(b, partLinear)
	} else {
		b = wire.AppendByte(b, partShard)
	}
	b = wire.AppendUint64(b, uint64(s.Time.UnixMicro()))
	head := protocol.AppendSyncHead(nil, s.Number, s.VersionVector)
	b = wire.AppendBytes(b, protocol.AppendSyncTail(head, s.Number, s.Watermarks, nil))
	return wire.AppendUvarint(b, uint64(len(s.Records)))
}

// appendEnd appends the shard trailer, which holds the entry counts and the
// checksum of the records, to b.
func (s *Shard) appendEnd(b []byte) []byte {
	b = wire.AppendUvarint(b, uint64(s.Entries))
	b = wire.AppendUvarint(b, uint64(s.Tombstones))
	return wire.AppendUint64(b, xxhash.Sum64(s.Records))
}

// readShard reads and verifies a shard whose type byte has already been
// consumed.
func readShard(r *fieldReader) (*Shard, error) {
	s := &Shard{Time: time.UnixMicro(int64(r.uint64()))}
	head := wire.NewReader(r.bytes(r.uvarint()))
	t := protocol.NewEntryCodec(fileTime(0), 1)
	first := t.ReadSyncRecord(&head)
	second := t.ReadSyncRecord(&head)
	s.Records = r.bytes(r.uvarint())
	entries := int64(r.uvarint())
	tombstones := int64(r.uvarint())
	sum := r.uint64()
	if r.err != nil {
		return nil, r.err
	}
	if head.End() != nil || first.Kind != protocol.SyncHead || first.Shard != second.Shard {
		return nil, fmt.Errorf("%w: invalid shard header", errCorrupt)
	}
	if sum != xxhash.Sum64(s.Records) {
		return nil, fmt.Errorf("%w: checksum mismatch in shard %d", errCorrupt, first.Shard)
	}
	s.Number = first.Shard
	s.VersionVector = first.VersionVector
	s.Watermarks = second.Watermarks
	for rec, err := range s.All() {
		if err != nil {
			return nil, err
		}
		s.add(rec)
	}
	if s.Entries != entries || s.Tombstones != tombstones {
		return nil, fmt.Errorf("%w: entry count mismatch in shard %d", errCorrupt, s.Number)
	}
	return s, nil
}

// Add appends an entry to the shard. record is the entry in the encoding used
// for shard transfers, and rec is its decoded form.
func (s *Shard) Add(record []byte, rec *protocol.SyncRecord) {
	s.Records = append(s.Records, record...)
	s.add(rec)
}

// SortByFrequency sorts the records by descending access frequency. It is
// needed only for a shard that was copied in several pages, because each page
// is already sorted.
func (s *Shard) SortByFrequency() error {
	type record struct {
		heat  uint8
		bytes []byte
	}
	var all []record
	r := wire.NewReader(s.Records)
	t := protocol.NewEntryCodec(fileTime(s.Time.UnixNano()), 1)
	for r.Len() > 0 {
		rest := s.Records[len(s.Records)-r.Len():]
		rec := t.ReadSyncRecord(&r)
		if r.Err() != nil {
			return r.Err()
		}
		all = append(all, record{rec.Frequency, rest[:len(rest)-r.Len()]})
	}
	slices.SortStableFunc(all, func(a, b record) int { return cmp.Compare(b.heat, a.heat) })
	sorted := make([]byte, 0, len(s.Records))
	for _, entry := range all {
		sorted = append(sorted, entry.bytes...)
	}
	s.Records = sorted
	return nil
}

// All returns an iterator over the shard's entries. In each entry, Expires and
// MaxExpires are durations since the Unix epoch, and the value aliases
// s.Records.
func (s *Shard) All() func(yield func(*protocol.SyncRecord, error) bool) {
	return func(yield func(*protocol.SyncRecord, error) bool) {
		r := wire.NewReader(s.Records)
		t := protocol.NewEntryCodec(fileTime(s.Time.UnixNano()), 1)
		for r.Len() > 0 {
			rec := t.ReadSyncRecord(&r)
			if r.Err() != nil || (rec.Kind != protocol.SyncEntry && rec.Kind != protocol.SyncOmitted) {
				yield(nil, fmt.Errorf("%w: invalid entry in shard %d", errCorrupt, s.Number))
				return
			}
			if !yield(&rec, nil) {
				return
			}
		}
	}
}

// A fileTime is the time at which a shard was written, in Unix nanoseconds. It
// serves as the clock for decoding the shard's entries. Each entry records both
// an expiry time and a remaining TTL, and expires at whichever comes first.
type fileTime int64

// Elapsed, Wall and WallOffset implement the clock of a protocol.EntryCodec.
// Elapsed time is measured from the Unix epoch, so it equals wall-clock time.
func (t fileTime) Elapsed() time.Duration                  { return time.Duration(t) }
func (t fileTime) Wall(at time.Duration) time.Time         { return time.Unix(0, int64(at)) }
func (t fileTime) WallOffset(uint64) (time.Duration, bool) { return 0, true }

// A Position locates the start of a shard. Block is the file offset of a block,
// and Offset is the offset within that block's decoded payload.
type Position struct {
	Shard  int
	Block  int64
	Offset int
}

// CacheStats holds the number and total size of one cache's entries in a file.
type CacheStats struct{ Entries, Bytes int64 }

// An index is the last section of the data. It lists the shard positions and
// the totals of each cache.
type index struct {
	positions []Position
	caches    map[string]*CacheStats
}

func (x *index) append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendByte(b, partIndex), uint64(len(x.positions)))
	for _, p := range x.positions {
		b = wire.AppendUint16(b, uint16(p.Shard))
		b = wire.AppendUint64(b, uint64(p.Block))
		b = wire.AppendUint32(b, uint32(p.Offset))
	}
	b = wire.AppendUvarint(b, uint64(len(x.caches)))
	for name, c := range x.caches {
		b = wire.AppendString(b, name)
		b = wire.AppendUvarint(b, uint64(c.Entries))
		b = wire.AppendUvarint(b, uint64(c.Bytes))
	}
	return b
}

func readIndex(r *fieldReader) (x index, err error) {
	for n := r.uvarint(); n > 0 && r.err == nil; n-- {
		x.positions = append(x.positions, Position{int(r.uint16()), int64(r.uint64()), int(r.uint32())})
	}
	x.caches = make(map[string]*CacheStats)
	for n := r.uvarint(); n > 0 && r.err == nil; n-- {
		name := string(r.bytes(r.uvarint()))
		x.caches[name] = &CacheStats{int64(r.uvarint()), int64(r.uvarint())}
	}
	return x, r.err
}

// A fieldReader decodes integers and byte strings that may span blocks. After
// the first error, all reads return zero values.
type fieldReader struct {
	src interface {
		io.Reader
		io.ByteReader
	}
	err error
}

func (r *fieldReader) fail(err error) {
	if r.err == nil {
		if err == io.EOF || err == io.ErrUnexpectedEOF {
			err = fmt.Errorf("%w: data ends in the middle of a shard", errCorrupt)
		}
		r.err = err
	}
}

func (r *fieldReader) fixed(size int) []byte {
	var b [8]byte
	if r.err == nil {
		if _, err := io.ReadFull(r.src, b[:size]); err != nil {
			r.fail(err)
			clear(b[:])
		}
	}
	return b[:size]
}

func (r *fieldReader) uint64() uint64 { n := wire.NewReader(r.fixed(8)); return n.Uint64() }
func (r *fieldReader) uint32() uint32 { n := wire.NewReader(r.fixed(4)); return n.Uint32() }
func (r *fieldReader) uint16() uint16 { n := wire.NewReader(r.fixed(2)); return n.Uint16() }

func (r *fieldReader) uvarint() (v uint64) {
	for shift := 0; r.err == nil; shift += 7 {
		b, err := r.src.ReadByte()
		switch {
		case err != nil:
			r.fail(err)
		case shift == 63 && b > 1:
			r.fail(fmt.Errorf("%w: varint overflows 64 bits", errCorrupt))
		default:
			v |= uint64(b&0x7f) << shift
		}
		if b < 0x80 {
			break
		}
	}
	if r.err != nil {
		return 0
	}
	return v
}

// bytes reads size bytes. The buffer grows as data arrives, so a corrupt size
// cannot force a large allocation.
func (r *fieldReader) bytes(size uint64) []byte {
	if size > maxFieldSize {
		r.fail(fmt.Errorf("%w: field of %d bytes is too large", errCorrupt, size))
	}
	var b []byte
	for left := size; left > 0 && r.err == nil; {
		part := int(min(left, max(maxBlockSize, uint64(len(b)))))
		start := len(b)
		b = append(b, make([]byte, part)...)
		if _, err := io.ReadFull(r.src, b[start:]); err != nil {
			r.fail(err)
		}
		left -= uint64(part)
	}
	if r.err != nil {
		return nil
	}
	return b
}
