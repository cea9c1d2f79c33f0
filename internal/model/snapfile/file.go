// Package snapfile defines the snapshot file format. Package backup uses it to
// write and restore snapshots, and package snapshot to inspect them.
//
// Files are written and read sequentially, so they can be streamed. Every block
// is checksummed, and a reader reports the offset at which a file is corrupt or
// truncated.
package snapfile

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Totals summarizes the contents of a file.
type Totals struct {
	Shards                     int
	Entries, Tombstones, Bytes int64  // Bytes is the uncompressed size
	Oldest, Newest             uint64 // range of the entries' version timestamps
}

// add adds the counts of s to the totals.
func (t *Totals) add(s *Shard) {
	if !s.Linear {
		t.Shards++
	}
	t.Entries += s.Entries
	t.Tombstones += s.Tombstones
	t.Bytes += int64(len(s.Records))
	t.Newest = max(t.Newest, s.Newest)
	if t.Oldest == 0 || (s.Oldest != 0 && s.Oldest < t.Oldest) {
		t.Oldest = s.Oldest
	}
}

// TimeOf converts a hybrid logical clock timestamp to wall-clock time. It
// returns the zero time for 0.
func TimeOf(timestamp uint64) time.Time {
	if timestamp == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(timestamp >> version.CounterBits))
}

func (t *Totals) append(b []byte) []byte {
	for _, n := range []uint64{
		uint64(t.Shards), uint64(t.Entries), uint64(t.Tombstones), uint64(t.Bytes),
		t.Oldest, t.Newest,
	} {
		b = wire.AppendUint64(b, n)
	}
	return b
}

func readTotals(b []byte) (Totals, error) {
	r := wire.NewReader(b)
	return Totals{
		Shards:     int(r.Uint64()),
		Entries:    int64(r.Uint64()),
		Tombstones: int64(r.Uint64()),
		Bytes:      int64(r.Uint64()),
		Oldest:     r.Uint64(),
		Newest:     r.Uint64(),
	}, r.End()
}

// A Writer writes a snapshot file. It is not safe for concurrent use.
type Writer struct {
	blocks blockWriter
	index  index
	Totals Totals // totals of the shards written so far
}

// NewWriter writes the file header and returns a Writer for the rest of the
// file. The file is encrypted unless secret is empty.
func NewWriter(to io.Writer, h Header, secret string) (*Writer, error) {
	encoder, err := zstd.NewWriter(nil,
		zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderConcurrency(1),
		zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}
	payload, aead, err := h.encode(secret)
	if err != nil {
		return nil, err
	}
	w := &Writer{blocks: blockWriter{dst: to, encoder: encoder}, index: index{caches: make(map[string]*CacheStats)}}
	n, err := io.WriteString(to, magic)
	w.blocks.written = int64(n)
	if err != nil {
		return nil, err
	}
	if err := w.blocks.writeBlock(kindHeader, 0, len(payload), payload); err != nil {
		return nil, err
	}
	w.blocks.aead = aead
	return w, nil
}

// WriteShard appends a shard to the file.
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

// WriteTags appends a page of the tag table to the file.
func (w *Writer) WriteTags(d *protocol.TagDeletions) error {
	_, err := w.blocks.Write(wire.AppendBytes([]byte{partTags}, d.Append(nil)))
	return err
}

// HasCache reports whether entries of a cache have been written.
func (w *Writer) HasCache(name string) bool { return w.index.caches[name] != nil }

// Written returns the number of bytes written to the file so far.
func (w *Writer) Written() int64 { return w.blocks.written }

// Close completes the file by writing the index and the end block. It does not
// close the underlying writer.
func (w *Writer) Close() error {
	w.blocks.Write(w.index.append(nil))
	w.blocks.flush()
	payload := w.Totals.append(nil)
	return w.blocks.writeBlock(kindEnd, 0, len(payload), payload)
}

// A Damage is an error that describes where and how a file is corrupt or
// truncated.
type Damage struct {
	Offset int64 // offset of the first unusable byte
	Shards int   // number of intact shards before Offset
	Err    error

	Entries int64 // number of entries in the intact shards
}

// Error implements error.
func (d *Damage) Error() string {
	return fmt.Sprintf("peercache: snapshot: %v at byte %d, after %d intact shards with %d entries",
		d.Err, d.Offset, d.Shards, d.Entries)
}

// Unwrap returns the underlying error.
func (d *Damage) Unwrap() error { return d.Err }

// As lets [errors.As] find d as a *snapshot.Damage.
func (d *Damage) As(target any) bool { return task.ConvertError(d, target) }

// A Reader reads a snapshot file one shard at a time. It is not safe for
// concurrent use.
type Reader struct {
	Header    Header
	Caches    map[string]*CacheStats // set once Next has returned io.EOF
	Totals    Totals                 // totals of the shards read so far
	blocks    blockReader
	data      *bufio.Reader
	positions []Position
	err       error
}

// NewReader reads the file header and returns a Reader for the rest of the
// file. If the file is encrypted, each of the secrets is tried. Without any
// secrets, an encrypted file can only be read with Skim.
func NewReader(from io.Reader, secrets ...string) (*Reader, error) {
	decoder, err := zstd.NewReader(nil,
		zstd.WithDecoderConcurrency(1),
		zstd.WithDecoderMaxMemory(maxBlockSize),
		zstd.WithDecoderLowmem(true))
	if err != nil {
		return nil, err
	}
	r := &Reader{blocks: blockReader{src: from, decoder: decoder}}
	var prefix [len(magic)]byte
	if err := r.blocks.readFull(prefix[:]); err == ErrTruncated {
		return nil, fmt.Errorf("peercache: not a snapshot file: %w", err)
	} else if err == nil && string(prefix[:]) != magic {
		return nil, fmt.Errorf("peercache: not a snapshot file: missing %s prefix", magic)
	} else if err != nil {
		return nil, err
	}
	kind, flags, size, payload, err := r.blocks.readBlock()
	if err == nil && (kind != kindHeader || flags != 0 || size != len(payload)) {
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

// wrapError converts a read error into the error that is returned to the
// caller. Corruption and truncation are reported as a *Damage.
func (r *Reader) wrapError(err error) error {
	if errors.Is(err, errEncrypted) {
		return protocol.Errorf("snapshot: %w", err)
	}
	if !errors.Is(err, ErrTruncated) && !errors.Is(err, errCorrupt) && !errors.Is(err, wire.ErrMessage) {
		return err // error from the underlying reader
	}
	at := r.blocks.blockStart
	if errors.Is(err, ErrTruncated) {
		at = r.blocks.offset
	}
	return &Damage{Offset: at, Shards: r.Totals.Shards, Entries: r.Totals.Entries, Err: err}
}

// BytesRead returns the number of bytes read from the file so far.
func (r *Reader) BytesRead() int64 { return r.blocks.offset }

// Next reads the next shard into memory and returns it. After the last shard it
// verifies the index and the totals, and returns io.EOF if the file is intact.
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
	// Load the next block if the current block is exhausted, so that pos refers
	// to the block in which the shard starts.
	r.data.Peek(1)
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
	case kind == partTags:
		page := wire.NewReader(in.bytes(in.uvarint()))
		d := protocol.ReadTagDeletions(&page, protocol.MaxTagRows)
		if err := cmp.Or(in.err, page.End()); err != nil {
			return nil, err
		}
		return &Shard{TagDeletions: &d}, nil
	case kind != partIndex:
		return nil, fmt.Errorf("%w: unknown section type %d", errCorrupt, kind)
	}
	x, err := readIndex(&in)
	if err != nil {
		return nil, err
	}
	if _, err := r.data.ReadByte(); err != io.EOF {
		if err == nil {
			err = fmt.Errorf("%w: unexpected data after the index", errCorrupt)
		}
		return nil, err
	}
	recorded, err := readTotals(r.blocks.end)
	if err != nil || recorded != r.Totals || !slices.Equal(x.positions, r.positions) {
		return nil, fmt.Errorf("%w: contents do not match the trailer (%d shards, %d entries)",
			errCorrupt, recorded.Shards, recorded.Entries)
	}
	r.Caches = x.caches
	return nil, io.EOF
}

// Skim reads the rest of an encrypted file without its secret. It verifies the
// checksum of each block and sets r.Totals, but does not decode any shards.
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
