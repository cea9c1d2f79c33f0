package snapfile

import (
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/zstd"
)

// A file consists of the magic string followed by blocks. Each block has this
// layout:
//
//	kind          1 byte
//	flags         1 byte
//	raw size      4 bytes, before compression and encryption
//	encoded size  4 bytes
//	payload
//	checksum      4 bytes
//
// The checksum is the CRC-32C of the 8-byte block number, which is not stored,
// and the preceding fields. It therefore detects blocks that are modified,
// missing, duplicated or reordered. Encrypted files use AES-GCM, with the block
// number as the nonce.
const (
	maxBlockSize    = 256 << 10 // maximum raw size of a payload
	blockHeaderSize = 10
	checksumSize    = 4
	gcmTagSize      = 16 // bytes added by encryption
)

// Block kinds. The values are part of the file format and must not change.
const (
	kindHeader uint8 = iota + 1 // first block; holds the Header
	kindData                    // chunk of the concatenated shards and index
	kindEnd                     // last block; holds the Totals
)

// Block flags. If both are set, the payload was compressed first and then
// encrypted.
const (
	flagZstd      uint8 = 1 << 0
	flagEncrypted uint8 = 1 << 1
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum returns the CRC-32C of a block number followed by parts.
func checksum(number uint64, parts ...[]byte) uint32 {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], number)
	sum := crc32.Update(0, castagnoli, b[:])
	for _, p := range parts {
		sum = crc32.Update(sum, castagnoli, p)
	}
	return sum
}

// nonce returns the AES-GCM nonce for a block number.
func nonce(number uint64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), number)
}

// A blockWriter writes a sequence of blocks. Data passed to Write is buffered
// and split into kindData blocks.
type blockWriter struct {
	dst        io.Writer
	aead       cipher.AEAD // nil if the file is not encrypted
	encoder    *zstd.Encoder
	raw        []byte // buffered data for the next block
	compressed []byte
	blocks     uint64 // number of blocks written
	written    int64  // number of bytes written
	err        error  // first write error
}

// Write implements [io.Writer].
func (w *blockWriter) Write(p []byte) (n int, err error) {
	for n < len(p) && w.err == nil {
		chunk := min(maxBlockSize-len(w.raw), len(p)-n)
		w.raw = append(w.raw, p[n:n+chunk]...)
		n += chunk
		if len(w.raw) == maxBlockSize {
			w.flush()
		}
	}
	return n, w.err
}

// flush writes the buffered data, if any, as a block.
func (w *blockWriter) flush() error {
	if len(w.raw) == 0 || w.err != nil {
		return w.err
	}
	flags := uint8(0)
	payload := w.raw
	w.compressed = w.encoder.EncodeAll(w.raw, w.compressed[:0])
	if len(w.compressed) < len(w.raw) {
		flags = flagZstd
		payload = w.compressed
	}
	err := w.writeBlock(kindData, flags, len(w.raw), payload)
	w.raw = w.raw[:0]
	return err
}

// writeBlock writes one block. In an encrypted file, the end block is
// authenticated but not encrypted, so that the totals can be read without the
// secret.
func (w *blockWriter) writeBlock(kind, flags uint8, size int, payload []byte) error {
	if w.err != nil {
		return w.err
	}
	head := make([]byte, 0, blockHeaderSize)
	if w.aead != nil {
		flags |= flagEncrypted
	}
	head = append(head, kind, flags)
	head = binary.BigEndian.AppendUint32(head, uint32(size))
	switch {
	case w.aead == nil:
	case kind == kindData:
		payload = w.aead.Seal(nil, nonce(w.blocks), payload, head)
	default:
		payload = w.aead.Seal(payload, nonce(w.blocks), nil, append(head, payload...))
	}
	head = binary.BigEndian.AppendUint32(head, uint32(len(payload)))
	sum := binary.BigEndian.AppendUint32(nil, checksum(w.blocks, head, payload))
	for _, part := range [][]byte{head, payload, sum} {
		n, err := w.dst.Write(part)
		w.written += int64(n)
		if err != nil {
			w.err = err
			return err
		}
	}
	w.blocks++
	return nil
}

// A blockReader reads the blocks written by a blockWriter. Read returns the
// contents of the kindData blocks, and io.EOF at the end block.
type blockReader struct {
	src        io.Reader
	aead       cipher.AEAD // nil if no decryption key is available
	decoder    *zstd.Decoder
	unread     []byte // unread data of the current block
	size       int    // raw size of the current block
	encoded    []byte
	raw        []byte
	blocks     uint64 // number of blocks read
	blockStart int64  // file offset of the current block
	offset     int64  // number of bytes read from the file
	end        []byte // payload of the end block, once it has been read
	err        error
}

// ErrTruncated is wrapped by the error for a file that ends prematurely.
var ErrTruncated = errors.New("file is truncated")

var (
	errCorrupt   = errors.New("file is corrupt")
	errEncrypted = errors.New("file is encrypted; the cluster's secret is needed to read it")
)

// Read implements [io.Reader].
func (r *blockReader) Read(p []byte) (int, error) {
	for len(r.unread) == 0 && r.err == nil {
		r.err = r.next()
	}
	if len(r.unread) == 0 {
		return 0, r.err
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// next reads and decompresses the next data block. It returns io.EOF at the end
// block.
func (r *blockReader) next() error {
	kind, flags, size, payload, err := r.readBlock()
	if err != nil {
		return err
	}
	switch {
	case kind == kindEnd:
		r.end = payload
		return io.EOF
	case kind != kindData:
		return fmt.Errorf("%w: unexpected block kind %d", errCorrupt, kind)
	case flags&flagZstd != 0:
		if r.raw, err = r.decoder.DecodeAll(payload, r.raw[:0]); err != nil {
			return fmt.Errorf("%w: %w", errCorrupt, err)
		}
		payload = r.raw
	}
	if len(payload) != size || size == 0 {
		return fmt.Errorf("%w: invalid block length", errCorrupt)
	}
	r.unread = payload
	r.size = size
	return nil
}

// readBlock reads one block, verifies its checksum and decrypts it if
// necessary. The payload is valid until the next call.
func (r *blockReader) readBlock() (kind, flags uint8, size int, payload []byte, err error) {
	r.blockStart = r.offset
	fail := func(err error) (uint8, uint8, int, []byte, error) { return 0, 0, 0, nil, err }
	var head [blockHeaderSize]byte
	if err := r.readFull(head[:]); err != nil {
		return fail(err)
	}
	kind = head[0]
	flags = head[1]
	size = int(binary.BigEndian.Uint32(head[2:]))
	encodedSize := int(binary.BigEndian.Uint32(head[6:]))
	if size > maxBlockSize || encodedSize > maxBlockSize+gcmTagSize {
		return fail(fmt.Errorf("%w: invalid block length", errCorrupt))
	}
	if cap(r.encoded) < encodedSize+checksumSize {
		r.encoded = make([]byte, encodedSize+checksumSize)
	}
	b := r.encoded[:encodedSize+checksumSize]
	if err := r.readFull(b); err != nil {
		return fail(err)
	}
	payload = b[:encodedSize]
	if checksum(r.blocks, head[:], payload) != binary.BigEndian.Uint32(b[encodedSize:]) {
		return fail(fmt.Errorf("%w: block checksum mismatch", errCorrupt))
	}
	if flags&flagEncrypted != 0 {
		if payload, err = r.decrypt(kind, head[:6], payload); err != nil {
			return fail(err)
		}
	} else if r.aead != nil {
		return fail(fmt.Errorf("%w: unencrypted block in an encrypted file", errCorrupt))
	}
	r.blocks++
	return kind, flags, size, payload, nil
}

// decrypt authenticates and decrypts the payload of a block. Without a key,
// only the end block can be read, and it is not authenticated.
func (r *blockReader) decrypt(kind uint8, head, payload []byte) ([]byte, error) {
	plain := payload[:max(len(payload)-gcmTagSize, 0)]
	switch {
	case r.aead == nil && kind == kindEnd:
		return plain, nil
	case r.aead == nil:
		return nil, errEncrypted
	}
	var err error
	if kind == kindData {
		payload, err = r.aead.Open(payload[:0], nonce(r.blocks), payload, head)
	} else {
		signed := append(head[:len(head):len(head)], plain...)
		_, err = r.aead.Open(nil, nonce(r.blocks), payload[len(plain):], signed)
		payload = plain
	}
	if err != nil {
		return nil, fmt.Errorf("%w: block authentication failed", errCorrupt)
	}
	return payload, nil
}

// readFull fills b from the file. It returns ErrTruncated if the file ends
// first.
func (r *blockReader) readFull(b []byte) error {
	n, err := io.ReadFull(r.src, b)
	r.offset += int64(n)
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return ErrTruncated
	}
	return err
}
