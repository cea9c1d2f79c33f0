// Package snapfile is the form of snapshots: a file that can be read while it is written, in which every byte
// is checked, and which tells where it is damaged or cut off.
package snapfile

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Totals are what a file has in it.
type Totals struct {
	Shards                     int
	Entries, Tombstones, Bytes int64  // Bytes before compression
	Oldest, Newest             uint64 // the least and the greatest time in a version of an entry
}

// add counts a shard.
func (t *Totals) add(s *Shard) {
	if !s.Linear {
		t.Shards++
	}
	t.Entries += s.Entries
	t.Tombstones += s.Tombstones
	t.Bytes += int64(len(s.Records))
	t.Newest = max(t.Newest, s.Newest)
	if t.Oldest == 0 || s.Oldest != 0 && s.Oldest < t.Oldest {
		t.Oldest = s.Oldest
	}
}

// TimeOf returns the time in a version.
func TimeOf(timestamp uint64) time.Time {
	if timestamp == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(timestamp >> version.CounterBits))
}

func (t *Totals) append(b []byte) []byte {
	for _, n := range []uint64{uint64(t.Shards), uint64(t.Entries), uint64(t.Tombstones), uint64(t.Bytes), t.Oldest, t.Newest} {
		b = wire.AppendUint64(b, n)
	}
	return b
}

func readTotals(b []byte) (Totals, error) {
	r := wire.NewReader(b)
	return Totals{int(r.Uint64()), int64(r.Uint64()), int64(r.Uint64()), int64(r.Uint64()), r.Uint64(), r.Uint64()}, r.End()
}

// A Writer writes a file. It is for one goroutine at a time.
type Writer struct {
	blocks blockWriter
	index  index
	Totals Totals // of what was written so far
}

// NewWriter begins a file. An empty secret: it is not encrypted.
func NewWriter(to io.Writer, h Header, secret string) (*Writer, error) {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}
	payload, aead, err := h.encode(secret)
	if err != nil {
		return nil, err
	}
	w := &Writer{blocks: blockWriter{dst: to, encoder: encoder}, index: index{caches: make(map[string]*CacheStats)}}
	n, err := io.WriteString(to, magic)
	if w.blocks.written = int64(n); err != nil {
		return nil, err
	}
	if err := w.blocks.writeBlock(kindHeader, 0, len(payload), payload); err != nil {
		return nil, err
	}
	w.blocks.aead = aead
	return w, nil
}

// Shard writes a shard.
func (w *Writer) WriteShard(s *Shard) error {
	for name, c := range s.caches {
		stats := w.index.caches[name]
		if stats == nil {
			stats = new(CacheStats)
			w.index.caches[name] = stats
		}
		stats.Entries += c.Entries
		stats.Bytes += c.Bytes
	}
	w.index.positions = append(w.index.positions, Position{s.Number, w.blocks.written, len(w.blocks.raw)})
	w.Totals.add(s)
	w.blocks.Write(s.append(nil))
	w.blocks.Write(s.Records)
	_, err := w.blocks.Write(s.appendEnd(nil))
	return err
}

// HasCache reports whether entries of a cache have been written.
func (w *Writer) HasCache(name string) bool { return w.index.caches[name] != nil }

// Written returns how many bytes the file has so far.
func (w *Writer) Written() int64 { return w.blocks.written }

// Close ends the file, which is not whole without that. It does not close what it was written to.
func (w *Writer) Close() error {
	w.blocks.Write(w.index.append(nil))
	w.blocks.flush()
	payload := w.Totals.append(nil)
	return w.blocks.writeBlock(kindEnd, 0, len(payload), payload)
}

// A Damage is what is wrong with a file, and where.
type Damage struct {
	Offset int64 // of the first byte that could not be used
	Shards int   // that lie whole before it
	Err    error

	Entries int64 // that were whole before it
}

// Error implements error.
func (d *Damage) Error() string {
	return fmt.Sprintf("peercache: snapshot: %v, from byte %d on; %d whole shards with %d entries are before that", d.Err, d.Offset, d.Shards, d.Entries)
}

// Unwrap returns what was wrong.
func (d *Damage) Unwrap() error { return d.Err }

// A Reader reads a file, shard by shard. It is for one goroutine at a time.
type Reader struct {
	Header    Header
	Caches    map[string]*CacheStats // once Next has returned io.EOF
	Totals    Totals                 // of what was read so far
	blocks    blockReader
	data      *bufio.Reader
	positions []Position
	err       error
}

// NewReader reads the beginning of a file. secrets are those that the file may be encrypted with; with none,
// one that is encrypted can only be skimmed.
func NewReader(from io.Reader, secrets ...string) (*Reader, error) {
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlockSize), zstd.WithDecoderLowmem(true))
	if err != nil {
		return nil, err
	}
	r := &Reader{blocks: blockReader{src: from, decoder: decoder}}
	var prefix [len(magic)]byte
	if err := r.blocks.readFull(prefix[:]); err == ErrTruncated {
		return nil, fmt.Errorf("peercache: this is no snapshot: %w", err)
	} else if err == nil && string(prefix[:]) != magic {
		return nil, fmt.Errorf("peercache: this is no snapshot: it does not begin with %s", magic)
	} else if err != nil {
		return nil, err
	}
	kind, _, _, payload, err := r.blocks.readBlock()
	if err == nil && kind != kindHeader {
		err = errCorrupt
	}
	if err != nil {
		return nil, r.wrapError(err)
	}
	if r.Header, r.blocks.aead, err = readHeader(payload, secrets); err != nil {
		return nil, protocol.Errorf("snapshot: %w", err)
	}
	r.data = bufio.NewReaderSize(&r.blocks, 4<<10)
	return r, nil
}

// fault returns the error of a file that cannot be read further.
func (r *Reader) wrapError(err error) error {
	if errors.Is(err, errEncrypted) {
		return protocol.Errorf("snapshot: %w", err)
	}
	if !errors.Is(err, ErrTruncated) && !errors.Is(err, errCorrupt) && !errors.Is(err, wire.ErrMessage) {
		return err // of what it is read from
	}
	at := r.blocks.blockStart
	if errors.Is(err, ErrTruncated) {
		at = r.blocks.offset
	}
	return &Damage{Offset: at, Shards: r.Totals.Shards, Entries: r.Totals.Entries, Err: err}
}

// Read returns how many bytes of the file were read.
func (r *Reader) BytesRead() int64 { return r.blocks.offset }

// Next returns the next shard. io.EOF: there is none, and all of the file is whole. It takes memory for one
// shard.
func (r *Reader) Next() (*Shard, error) {
	if r.err != nil {
		return nil, r.err
	}
	s, err := r.next()
	if err != nil && err != io.EOF {
		err = r.wrapError(err)
	}
	r.err = err
	return s, err
}

func (r *Reader) next() (*Shard, error) {
	r.data.Peek(1) // of the next block, if one has just been read to its end
	pos := Position{Block: r.blocks.blockStart, Offset: r.blocks.size - len(r.blocks.unread) - r.data.Buffered()}
	in := fieldReader{src: r.data}
	kind := in.fixed(1)[0]
	switch {
	case in.err != nil:
		return nil, in.err
	case kind == partShard, kind == partLinear:
		s, err := readShard(&in)
		if err != nil {
			return nil, err
		}
		s.Linear = kind == partLinear
		pos.Shard = s.Number
		r.positions = append(r.positions, pos)
		r.Totals.add(s)
		return s, nil
	case kind != partIndex:
		return nil, fmt.Errorf("%w: part of kind %d", errCorrupt, kind)
	}
	x, err := readIndex(&in)
	if err != nil {
		return nil, err
	}
	if _, err := r.data.ReadByte(); err != io.EOF {
		if err == nil {
			err = fmt.Errorf("%w: more than the index", errCorrupt)
		}
		return nil, err
	}
	recorded, err := readTotals(r.blocks.end)
	if err != nil || recorded != r.Totals || !slices.Equal(x.positions, r.positions) {
		return nil, fmt.Errorf("%w: the end tells of %d shards and %d entries", errCorrupt, recorded.Shards, recorded.Entries)
	}
	r.Caches = x.caches
	return nil, io.EOF
}

// Skim reads the rest of a file whose secret is not known: every block is checked, and not what is in it.
func (r *Reader) Skim() error {
	for {
		kind, _, _, payload, err := r.blocks.readBlock()
		if errors.Is(err, errEncrypted) {
			r.blocks.blocks++
			continue
		}
		if err == nil && kind == kindEnd {
			r.Totals, err = readTotals(payload)
		}
		if err != nil {
			return r.wrapError(err)
		}
		if kind == kindEnd {
			return nil
		}
	}
}
