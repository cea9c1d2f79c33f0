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

// What a block of data has in it. The numbers are fixed for ever.
const (
	partShard  uint8 = 1 // a shard
	partIndex  uint8 = 2 // the last: where each shard begins, and what there is of each cache
	partLinear uint8 = 3 // a part of what linearizable caches held, in the form of a shard
)

// A Shard is what one holder of a shard had of it, or a part of what linearizable caches held.
type Shard struct {
	Linear        bool // the latter: Number, Marks and Floors are zero
	Number        int
	Time          time.Time             // by the clock of the file's writer, before the holder was asked
	VersionVector []version.VectorEntry // how far the holder was
	Watermarks    protocol.SyncWatermarks

	Records []byte // the entries as peers send them to each other, the hottest first
	counts
}

// counts are what a shard has in it.
type counts struct {
	Entries, Tombstones int64  // Entries are values, and notes that there is none
	Oldest, Newest      uint64 // the least and the greatest time in a version of an entry; 0: there is none
	caches              map[string]*CacheStats
}

func (c *counts) add(rec *protocol.SyncRecord) {
	at := rec.Entry.Order.Load.Time
	if c.Newest = max(c.Newest, at); c.Oldest == 0 || at < c.Oldest {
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
	stats.Bytes += int64(len(rec.Key) + len(rec.Entry.Value))
}

// mostRecords is more than fits into memory: what is announced to be larger is damage.
const maxFieldSize = 1 << 40

// append appends all but the records.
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

// appendEnd appends what follows the records.
func (s *Shard) appendEnd(b []byte) []byte {
	b = wire.AppendUvarint(b, uint64(s.Entries))
	b = wire.AppendUvarint(b, uint64(s.Tombstones))
	return wire.AppendUint64(b, xxhash.Sum64(s.Records))
}

// readShard reads a shard whose first byte was read.
func readShard(r *fieldReader) (*Shard, error) {
	s := &Shard{Time: time.UnixMicro(int64(r.uint64()))}
	head := wire.NewReader(r.bytes(r.uvarint()))
	t := protocol.NewEntryCodec(fileTime(0), 1)
	first, second := t.ReadSyncRecord(&head), t.ReadSyncRecord(&head)
	s.Records = r.bytes(r.uvarint())
	entries, tombstones := int64(r.uvarint()), int64(r.uvarint())
	sum := r.uint64()
	if r.err != nil {
		return nil, r.err
	}
	if head.End() != nil || first.Kind != protocol.SyncHead || first.Shard != second.Shard {
		return nil, fmt.Errorf("%w: head of a shard", errCorrupt)
	}
	if sum != xxhash.Sum64(s.Records) {
		return nil, fmt.Errorf("%w: checksum of shard %d", errCorrupt, first.Shard)
	}
	s.Number, s.VersionVector, s.Watermarks = first.Shard, first.VersionVector, second.Watermarks
	for rec, err := range s.All() {
		if err != nil {
			return nil, err
		}
		s.add(rec)
	}
	if s.Entries != entries || s.Tombstones != tombstones {
		return nil, fmt.Errorf("%w: entries of shard %d", errCorrupt, s.Number)
	}
	return s, nil
}

// Add adds an entry as a page of a sync has it.
func (s *Shard) Add(record []byte, rec *protocol.SyncRecord) {
	s.Records = append(s.Records, record...)
	s.add(rec)
}

// SortByHeat puts the hottest entries first. Those that came in one page are in that order already.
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

// All goes through the entries. Their Expires and Last are times of the wall clock, since 1970. Values are
// parts of Records.
func (s *Shard) All() func(yield func(*protocol.SyncRecord, error) bool) {
	return func(yield func(*protocol.SyncRecord, error) bool) {
		r := wire.NewReader(s.Records)
		t := protocol.NewEntryCodec(fileTime(s.Time.UnixNano()), 1)
		for r.Len() > 0 {
			rec := t.ReadSyncRecord(&r)
			if r.Err() != nil || rec.Kind != protocol.SyncEntry && rec.Kind != protocol.SyncOmitted {
				yield(nil, fmt.Errorf("%w: entry of shard %d", errCorrupt, s.Number))
				return
			}
			if !yield(&rec, nil) {
				return
			}
		}
	}
}

// fileTime is the moment at which a shard was written, for whoever reads when its entries expire: the
// lesser of the moment that their holder named and of this one plus the time that was left.
type fileTime int64

// Elapsed, Wall and Lead are what a protocol.Timer asks clocks for. Elapsed is the wall clock.
func (t fileTime) Elapsed() time.Duration                  { return time.Duration(t) }
func (t fileTime) Wall(at time.Duration) time.Time         { return time.Unix(0, int64(at)) }
func (t fileTime) WallOffset(uint64) (time.Duration, bool) { return 0, true }

// A Place is where a shard begins: in which block, by its place in the file, and at which byte of that.
type Position struct {
	Shard  int
	Block  int64
	Offset int
}

// A Cache is what there is of one.
type CacheStats struct{ Entries, Bytes int64 }

// An index is the end of the data.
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

// A stream reads numbers and strings that go over blocks. The first fault sticks.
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
			err = fmt.Errorf("%w: it ends within a shard", errCorrupt)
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
			r.fail(fmt.Errorf("%w: number beyond 64 bits", errCorrupt))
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

// bytes reads so many bytes. Room grows with what comes, whatever was announced.
func (r *fieldReader) bytes(size uint64) []byte {
	if size > maxFieldSize {
		r.fail(fmt.Errorf("%w: %d bytes in one piece", errCorrupt, size))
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
