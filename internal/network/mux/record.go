package mux

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
)

// The record layer encrypts all traffic after the handshake on connections that
// have a secret but no TLS. It is a minimal version of the TLS record protocol
// (RFC 8446, section 5).
//
// A record is a 2-byte length followed by up to maxRecord bytes of content
// sealed with AES-128-GCM. The length is authenticated as additional data. The
// nonce is the record's sequence number under the current key, so a modified,
// replayed, dropped or reordered record fails to decrypt. Senders put at most
// recordPayloadSize bytes in a record: the receiver sees no content until the
// whole record has arrived, so large records on a slow link would trigger the
// keepalive timeout.
//
// Each direction has its own key, derived with HKDF (RFC 5869) from the
// sender's secret, the ephemeral X25519 shared secret (RFC 7748) and the
// handshake transcript. After recordsPerKey records, a new key is derived from
// the current one.
const (
	maxRecord         = 16 << 10 // maximum content bytes in a received record
	recordPayloadSize = 8 << 10
	recordHeaderSize  = 2
	recordTagSize     = 16 // size of the GCM authentication tag
	maxSealedSize     = recordHeaderSize + maxRecord + recordTagSize

	// recordsPerKey limits each key to 16 GiB of content, well below the
	// roughly 380 GiB that is safe for AES-GCM.
	recordsPerKey = 1 << 20
	sealBatchSize = 256 << 10 // approximate bytes of records per write
	minRawBuffer  = 4 << 10   // initial size of the read buffer
	maxRawBuffer  = 64 << 10
)

// ErrTampered indicates that a record failed authentication because data was
// modified, replayed, dropped or reordered in transit.
var ErrTampered = errors.New("peercache: message authentication failed")

// A recordKey encrypts or decrypts the records of one direction of a
// connection.
type recordKey struct {
	key   []byte
	aead  cipher.AEAD
	used  uint64
	nonce [12]byte
}

func newRecordKey(secret string, shared []byte, direction string, transcript digest) (*recordKey, error) {
	key, err := deriveKey(string(shared)+secret, direction+" records", transcript)
	if err != nil {
		return nil, err
	}
	aead, err := newGCM(key)
	return &recordKey{key: key, aead: aead}, err
}

// next returns the nonce for the next record, first rotating the key if it has
// been used recordsPerKey times.
func (k *recordKey) next() ([]byte, error) {
	if k.used == recordsPerKey {
		key, err := hkdf.Expand(sha256.New, k.key, proofDomain+" next records", keySize)
		if err != nil {
			return nil, err
		}
		if k.aead, err = newGCM(key); err != nil {
			return nil, err
		}
		k.key, k.used = key, 0
	}
	binary.BigEndian.PutUint64(k.nonce[4:], k.used)
	k.used++
	return k.nonce[:], nil
}

// A recordConn is a net.Conn that sends and receives all data in encrypted
// records. It supports one concurrent reader and one concurrent writer.
type recordConn struct {
	net.Conn
	in  opener
	out sealer
}

// NetConn returns the underlying connection, like [crypto/tls.Conn.NetConn].
func (c *recordConn) NetConn() net.Conn { return c.Conn }

// socketOf returns the underlying connection if nc is a recordConn, and nc
// otherwise.
func socketOf(nc net.Conn) net.Conn {
	if r, ok := nc.(*recordConn); ok {
		return r.Conn
	}
	return nc
}

// Read implements [net.Conn].
func (c *recordConn) Read(p []byte) (int, error) { return c.in.read(c.Conn, p) }

// Write implements [net.Conn]. After an error, all further writes fail.
func (c *recordConn) Write(p []byte) (int, error) { return c.out.write(c.Conn, p) }

// A recordReader is an io.Reader that decrypts the records read from a socket.
type recordReader struct {
	in   *opener
	from io.Reader
}

func (r recordReader) Read(p []byte) (int, error) { return r.in.read(r.from, p) }

// A sealer encrypts outgoing data into records.
type sealer struct {
	key *recordKey
	err error // first error; fails all later writes
}

// sealBuffers pools the buffers that hold outgoing records.
var sealBuffers = sync.Pool{New: func() any { return new([]byte) }}

// write encrypts and writes parts in order. It returns the number of plaintext
// bytes that were definitely written.
func (s *sealer) write(to io.Writer, parts ...[]byte) (sent int, err error) {
	buf := sealBuffers.Get().(*[]byte)
	defer sealBuffers.Put(buf)
	b, buffered := (*buf)[:0], 0
	defer func() { *buf = b[:0] }()
	flush := func() {
		if s.err == nil {
			_, s.err = to.Write(b)
		}
		if s.err == nil {
			sent += buffered
		}
		b, buffered = b[:0], 0
	}
	for _, part := range parts {
		for len(part) > 0 && s.err == nil {
			n := min(len(part), recordPayloadSize)
			b, s.err = s.key.seal(b, part[:n])
			part, buffered = part[n:], buffered+n
			if len(b) > sealBatchSize-maxSealedSize {
				flush()
			}
		}
	}
	if buffered > 0 {
		flush()
	}
	return sent, s.err
}

// sealAll encrypts content and appends the records to b. They must be sent
// before any later records, because nonces are sequential.
func (s *sealer) sealAll(b, content []byte) ([]byte, error) {
	for ; len(content) > 0 && s.err == nil; content = content[min(len(content), recordPayloadSize):] {
		b, s.err = s.key.seal(b, content[:min(len(content), recordPayloadSize)])
	}
	return b, s.err
}

// seal encrypts content as one record and appends it to b.
func (k *recordKey) seal(b, content []byte) ([]byte, error) {
	nonce, err := k.next()
	if err != nil {
		return b, err
	}
	at := len(b)
	b = binary.BigEndian.AppendUint16(b, uint16(len(content)+recordTagSize))
	return k.aead.Seal(b, nonce, content, b[at:]), nil
}

// An opener reads and decrypts incoming records.
type opener struct {
	key   *recordKey
	raw   []byte // read buffer; raw[start:end] is not yet decrypted
	start int
	end   int
	plain []byte // unread plaintext of the last record; aliases raw
	err   error  // first decryption error; fails all later reads
}

func (o *opener) read(from io.Reader, p []byte) (int, error) {
	for len(o.plain) == 0 {
		if len(p) == 0 || o.err != nil {
			return 0, o.err
		}
		size, err := o.fill(from)
		if err != nil {
			return 0, err
		}
		record := o.raw[o.start : o.start+size]
		o.start += size
		if size-recordHeaderSize-recordTagSize <= len(p) {
			content, err := o.key.open(p[:0], record)
			o.err = err
			return len(content), err
		}
		o.plain, o.err = o.key.open(record[recordHeaderSize:recordHeaderSize], record)
	}
	n := copy(p, o.plain)
	o.plain = o.plain[n:]
	return n, nil
}

// fill reads until a complete record is buffered and returns the record's size.
// It may be called again after an I/O error such as a timeout.
func (o *opener) fill(from io.Reader) (size int, err error) {
	for {
		size = recordHeaderSize
		if o.end-o.start >= recordHeaderSize {
			length := int(binary.BigEndian.Uint16(o.raw[o.start:]))
			if length <= recordTagSize || length > maxRecord+recordTagSize {
				o.err = ErrTampered
				return 0, o.err
			}
			if size += length; o.end-o.start >= size {
				return size, nil
			}
		}
		o.makeRoom(size)
		n, err := from.Read(o.raw[o.end:])
		o.end += n
		if n == 0 && err != nil {
			if err == io.EOF && o.end > o.start {
				err = io.ErrUnexpectedEOF
			}
			return 0, err
		}
	}
}

// makeRoom grows or compacts the buffer so that a record of the given size
// fits. If the last read filled the buffer, the buffer doubles, up to
// maxRawBuffer.
func (o *opener) makeRoom(size int) {
	want := max(minRawBuffer, size)
	if o.end == len(o.raw) {
		want = max(want, min(2*len(o.raw), maxRawBuffer))
	}
	to := o.raw
	if len(to) < want {
		to = make([]byte, want)
	} else if o.start+size <= len(to) && o.start < o.end {
		return
	}
	o.end = copy(to, o.raw[o.start:o.end])
	o.start, o.raw = 0, to
}

// open decrypts record and appends the plaintext to b. To decrypt in place, b
// may point at the record's ciphertext.
func (k *recordKey) open(b, record []byte) ([]byte, error) {
	nonce, err := k.next()
	if err != nil {
		return nil, err
	}
	content, err := k.aead.Open(b, nonce, record[recordHeaderSize:], record[:recordHeaderSize])
	if err != nil {
		return nil, ErrTampered
	}
	return content, nil
}

// secureConn returns the connection to use after both sides have authenticated.
// It adds the record layer if a secret is configured and the underlying channel
// is not already secure. The client argument reports whether this side dialed,
// and transcript is the digest of the whole handshake.
func (s *handshake) secureConn(client bool, transcript digest) (net.Conn, *HandshakeError) {
	if !s.usesRecords() {
		return s.nc, nil
	}
	own, remote := roleServer, roleClient
	if client {
		own, remote = remote, own
	}
	out, err := newRecordKey(s.local.Secret, s.sharedKey, own, transcript)
	if err != nil {
		return nil, s.fail(RefusedOther, fmt.Sprint("derive record keys: ", err))
	}
	in, err := newRecordKey(s.peerSecret, s.sharedKey, remote, transcript)
	if err != nil {
		return nil, s.fail(RefusedOther, fmt.Sprint("derive record keys: ", err))
	}
	return &recordConn{Conn: s.nc, in: opener{key: in}, out: sealer{key: out}}, nil
}
