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

// What follows a handshake with a secret, on a connection without TLS, travels in
// records: the length of the rest (2 bytes), and up to maxRecord bytes, of which
// sealSize are put to use: over a slow link a record must not pass for silence, for
// nothing of it is known before all of it is there. They are sealed with
// AES-128-GCM. The length is authenticated with them. The nonce is the number of the
// record under its key, so that one that is changed, repeated, left out or moved does
// not open. Each direction has a key of its own, made of its sender's secret, of
// what the keys that both ends drew for the connection make (X25519, RFC 7748), and of
// all that the handshake said (HKDF, RFC 5869); after keyRecords records comes the
// next one, made of the one before. Of a TLS record (RFC 8446, section 5) that is
// what is needed here.
const (
	maxRecord         = 16 << 10 // bytes in a record
	recordPayloadSize = 8 << 10
	recordHeaderSize  = 2
	recordTagSize     = 16 // of GCM
	maxSealedSize     = recordHeaderSize + maxRecord + recordTagSize

	recordsPerKey = 1 << 20   // with one key: 16 GiB at most, of some 380 that are safe with AES-GCM
	sealBatchSize = 256 << 10 // about how many bytes of records are written at a time
	minRawBuffer  = 4 << 10   // of the buffer for what comes in
	maxRawBuffer  = 64 << 10
)

// ErrTampered is the error of a connection on which something came that the peer has
// not sent so, or not there.
var ErrTampered = errors.New("peercache: what came was changed, repeated, left out or moved on the way")

// recordKey seals or opens the records of one direction.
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

// next returns the nonce of the next record, and takes another key when it is time
// for one.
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

// A recordConn is a connection of which all bytes travel in records. One goroutine
// at a time may read from it and one write.
type recordConn struct {
	net.Conn
	in  opener
	out sealer
}

// NetConn returns the connection below, as [crypto/tls.Conn] does.
func (c *recordConn) NetConn() net.Conn { return c.Conn }

// socketOf returns the connection below the records of nc, or nc if it has none.
func socketOf(nc net.Conn) net.Conn {
	if r, ok := nc.(*recordConn); ok {
		return r.Conn
	}
	return nc
}

// Read implements [net.Conn].
func (c *recordConn) Read(p []byte) (int, error) { return c.in.read(c.Conn, p) }

// Write implements [net.Conn]. After an error nothing more can be written.
func (c *recordConn) Write(p []byte) (int, error) { return c.out.write(c.Conn, p) }

// A recordReader reads the content of the records that come from a socket.
type recordReader struct {
	in   *opener
	from io.Reader
}

func (r recordReader) Read(p []byte) (int, error) { return r.in.read(r.from, p) }

// sealer makes records.
type sealer struct {
	key *recordKey
	err error // what ended the writing
}

// sealed are buffers for records that are written.
var sealBuffers = sync.Pool{New: func() any { return new([]byte) }}

// write writes parts, one behind the other. It returns how many of their bytes have
// been sent for sure.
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

// sealAll appends the records for some bytes. They have to be sent before anything else is written.
func (s *sealer) sealAll(b, content []byte) ([]byte, error) {
	for ; len(content) > 0 && s.err == nil; content = content[min(len(content), recordPayloadSize):] {
		b, s.err = s.key.seal(b, content[:min(len(content), recordPayloadSize)])
	}
	return b, s.err
}

// seal appends a record.
func (k *recordKey) seal(b, content []byte) ([]byte, error) {
	nonce, err := k.next()
	if err != nil {
		return b, err
	}
	at := len(b)
	b = binary.BigEndian.AppendUint16(b, uint16(len(content)+recordTagSize))
	return k.aead.Seal(b, nonce, content, b[at:]), nil
}

// opener reads records.
type opener struct {
	key   *recordKey
	raw   []byte // what came: records, from start to end
	start int
	end   int
	plain []byte // of the last record, in raw: what is not read yet
	err   error  // what ended the reading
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

// fill reads until there is a whole record, and returns its size. It may be called
// again after an error of the connection's, such as a deadline's.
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

// makeRoom sees to it that a record of some size fits, and that what is left of
// the buffer is worth a read. A buffer that was filled grows.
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

// open appends the content of a record to b, which may be where it lies.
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

// secured returns the connection that the conversation goes on over once both ends
// have proven the secret: with records unless the channel below is safe. client says
// that this side dialed; spoken is all that was said.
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
		return nil, s.fail(RefusedOther, fmt.Sprint("keys: ", err))
	}
	in, err := newRecordKey(s.peerSecret, s.sharedKey, remote, transcript)
	if err != nil {
		return nil, s.fail(RefusedOther, fmt.Sprint("keys: ", err))
	}
	return &recordConn{Conn: s.nc, in: opener{key: in}, out: sealer{key: out}}, nil
}
