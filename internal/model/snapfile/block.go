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

// A file is its magic and then blocks. A block is
//
//	kind (1 byte), coding (1), bytes of the payload before coding (4) and after it (4), the payload,
//	and the CRC-32C of the block's number (8 bytes, which are not there) and all of this (4).
//
// So a block that is changed, left out, repeated or moved is noticed. What is sealed is encrypted and
// authenticated by AES-GCM, with the number of the block as the nonce.
const (
	maxBlockSize    = 256 << 10 // of a payload before coding, at most
	blockHeaderSize = 10
	checksumSize    = 4
	gcmTagSize      = 16 // what sealing adds
)

// Kinds of blocks. The numbers are fixed for ever.
const (
	kindHeader uint8 = iota + 1 // the first
	kindData                    // a part of the shards, which lie one behind the other
	kindEnd                     // the last: the totals
)

// Codings of a payload, which may be combined: it is compressed first, and then sealed.
const (
	flagZstd      uint8 = 1 << 0
	flagEncrypted uint8 = 1 << 1
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum returns the sum of a block's parts.
func checksum(number uint64, parts ...[]byte) uint32 {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], number)
	sum := crc32.Update(0, castagnoli, b[:])
	for _, p := range parts {
		sum = crc32.Update(sum, castagnoli, p)
	}
	return sum
}

// nonce returns that of a block.
func nonce(number uint64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), number)
}

// A blockWriter writes blocks. What is written to it goes into those of kindData.
type blockWriter struct {
	dst        io.Writer
	aead       cipher.AEAD // nil: nothing is sealed
	encoder    *zstd.Encoder
	raw        []byte // of the block that is being filled
	compressed []byte
	blocks     uint64 // that were written
	written    int64  // bytes
	err        error  // what ended the writing
}

// Write implements [io.Writer].
func (w *blockWriter) Write(p []byte) (n int, err error) {
	for n < len(p) && w.err == nil {
		chunk := min(maxBlockSize-len(w.raw), len(p)-n)
		w.raw = append(w.raw, p[n:n+chunk]...)
		if n += chunk; len(w.raw) == maxBlockSize {
			w.flush()
		}
	}
	return n, w.err
}

// flush writes the block that is being filled, if anything is in it.
func (w *blockWriter) flush() error {
	if len(w.raw) == 0 || w.err != nil {
		return w.err
	}
	flags, payload := uint8(0), w.raw
	if w.compressed = w.encoder.EncodeAll(w.raw, w.compressed[:0]); len(w.compressed) < len(w.raw) {
		flags, payload = flagZstd, w.compressed
	}
	err := w.writeBlock(kindData, flags, len(w.raw), payload)
	w.raw = w.raw[:0]
	return err
}

// block writes one block. That of the end stays readable when it is sealed: it is only authenticated.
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

// A blockReader reads what a blockWriter wrote. What it returns of blocks of kindData is that of
// Read, until the block of the end comes, which is io.EOF.
type blockReader struct {
	src        io.Reader
	aead       cipher.AEAD // nil: what is sealed cannot be read
	decoder    *zstd.Decoder
	unread     []byte // of the block that is being read
	size       int    // of that block
	encoded    []byte
	raw        []byte
	blocks     uint64 // that were read
	blockStart int64  // where the last of them begins
	offset     int64  // how far the file was read
	end        []byte // the payload of the last block, once it was read
	err        error
}

// ErrTruncated is wrapped by the error for a file that ends too early.
var ErrTruncated = errors.New("the file is cut off")

var (
	errCorrupt   = errors.New("the file is damaged")
	errEncrypted = errors.New("the file is encrypted: the cluster's secret is needed to read it")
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

// next reads a block that follows the header.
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
		return fmt.Errorf("%w: block of kind %d", errCorrupt, kind)
	case flags&flagZstd != 0:
		if r.raw, err = r.decoder.DecodeAll(payload, r.raw[:0]); err != nil {
			return fmt.Errorf("%w: %w", errCorrupt, err)
		}
		payload = r.raw
	}
	if len(payload) != size || size == 0 {
		return fmt.Errorf("%w: length of a block", errCorrupt)
	}
	r.unread, r.size = payload, size
	return nil
}

// block reads one block, and opens it if it is sealed. The payload is valid until the next call.
func (r *blockReader) readBlock() (kind, flags uint8, size int, payload []byte, err error) {
	r.blockStart = r.offset
	fail := func(err error) (uint8, uint8, int, []byte, error) { return 0, 0, 0, nil, err }
	var head [blockHeaderSize]byte
	if err := r.readFull(head[:]); err != nil {
		return fail(err)
	}
	kind, flags = head[0], head[1]
	size, encodedSize := int(binary.BigEndian.Uint32(head[2:])), int(binary.BigEndian.Uint32(head[6:]))
	if size > maxBlockSize || encodedSize > maxBlockSize+gcmTagSize {
		return fail(fmt.Errorf("%w: length of a block", errCorrupt))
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
		return fail(fmt.Errorf("%w: checksum of a block", errCorrupt))
	}
	if flags&flagEncrypted != 0 {
		if payload, err = r.decrypt(kind, head[:6], payload); err != nil {
			return fail(err)
		}
	} else if r.aead != nil {
		return fail(fmt.Errorf("%w: a block that is not encrypted, in a file that is", errCorrupt))
	}
	r.blocks++
	return kind, flags, size, payload, nil
}

// open undoes the sealing of a block. Without a key only the end can be read.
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
		_, err = r.aead.Open(nil, nonce(r.blocks), payload[len(plain):], append(head[:len(head):len(head)], plain...))
		payload = plain
	}
	if err != nil {
		return nil, fmt.Errorf("%w: it was changed by somebody who does not know the secret", errCorrupt)
	}
	return payload, nil
}

// full reads all of b.
func (r *blockReader) readFull(b []byte) error {
	n, err := io.ReadFull(r.src, b)
	r.offset += int64(n)
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return ErrTruncated
	}
	return err
}
