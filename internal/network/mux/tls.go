package mux

import (
	"bufio"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
)

// Inner TLS is a TLS 1.3 session inside the upgraded connection. It protects
// connections that have a secret but no channel binding. Package crypto/tls does
// all the cryptography, and this file only decides when its output is written.
const (
	// recordPayloadSize is the maximum plaintext size of an outgoing record. The
	// receiver sees no data until a whole record has arrived, so larger records
	// would trigger the keepalive timeout on a slow link.
	recordPayloadSize = 8 << 10
	// sealBatchSize is the number of buffered bytes that triggers a write. A
	// chunk and the frames before it fit in one write.
	sealBatchSize = MaxFrameBody + maxWrite
	// readAheadSize is the size of a busy connection's read buffer.
	readAheadSize = 64 << 10
	// maxTLSHandshake limits the bytes that an unauthenticated peer may send in
	// the TLS handshake.
	maxTLSHandshake = 16 << 10
	// maxControlBytes limits the alerts and key updates that wait for a write.
	maxControlBytes = 1 << 10
)

// ErrTampered indicates that a TLS record failed authentication because data
// was modified, replayed, dropped or reordered in transit.
var ErrTampered = errors.New("peercache: message authentication failed")

// NewCertificate returns a self-signed certificate with a new key, for
// [Local].Certificate. It names no subject, because peers do not verify it.
func NewCertificate() (*tls.Certificate, error) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate TLS key: %w", err)
	}
	template := new(x509.Certificate)
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		return nil, fmt.Errorf("create TLS certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, nil
}

// ChannelBinding returns the tls-exporter channel binding (RFC 9266) of a TLS
// session whose handshake is complete.
func ChannelBinding(state tls.ConnectionState) ([]byte, error) {
	return state.ExportKeyingMaterial("EXPORTER-Channel-Binding", nil, 32)
}

// A tlsConn is a connection that uses inner TLS. It supports one concurrent
// reader and one concurrent writer.
//
// Unlike a plain tls.Conn, it collects records in memory and writes them after
// crypto/tls has released its lock. Many records therefore share a system call,
// a caller can attempt a non-blocking write, and the reader never waits for a
// blocked writer. Close sends no close_notify alert, which could block; the
// length prefix of a message already reveals truncation.
type tlsConn struct {
	net.Conn  // underlying connection
	session   *tls.Conn
	transport *tlsTransport
	writeErr  error // first write error; fails all later writes
}

// startTLS performs a TLS handshake on nc in the given role. The peer is not
// authenticated until it has sent a proof for the session's channel binding.
func startTLS(nc net.Conn, role string, certificate func() (*tls.Certificate, error)) (*tlsConn, error) {
	config := &tls.Config{
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, // the proof of the secret authenticates the session
		GetCertificate:     func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate() },
		// The default hybrid key exchange adds 2 KiB to every handshake, which is
		// too slow on a congested link. P-256 is for FIPS 140 mode.
		CurvePreferences:            []tls.CurveID{tls.X25519, tls.CurveP256},
		SessionTicketsDisabled:      true,
		DynamicRecordSizingDisabled: true,
	}
	c := &tlsConn{Conn: nc, transport: &tlsTransport{Conn: nc, source: io.LimitReader(nc, maxTLSHandshake)}}
	if role == roleClient {
		c.session = tls.Client(c.transport, config)
	} else {
		c.session = tls.Server(c.transport, config)
	}
	if err := c.session.Handshake(); err != nil {
		return nil, markTampered(err)
	}
	c.transport.source = nc
	c.transport.established = true
	return c, nil
}

// markTampered wraps err in ErrTampered if crypto/tls has rejected a record.
func markTampered(err error) error {
	if err == nil {
		return nil
	}
	_, badHeader := errors.AsType[tls.RecordHeaderError](err)
	if op, ok := errors.AsType[*net.OpError](err); badHeader || (ok && op.Op == "local error") {
		return fmt.Errorf("%w: %w", ErrTampered, err)
	}
	return err
}

// NetConn returns the connection below all TLS layers, like [tls.Conn.NetConn].
func (c *tlsConn) NetConn() net.Conn {
	if outer, ok := c.Conn.(interface{ NetConn() net.Conn }); ok {
		return outer.NetConn()
	}
	return c.Conn
}

// socketOf returns the underlying connection if nc is a tlsConn, and nc
// otherwise.
func socketOf(nc net.Conn) net.Conn {
	if t, ok := nc.(*tlsConn); ok {
		return t.Conn
	}
	return nc
}

// Read implements [net.Conn]. It waits for one record, and then adds the records
// that are already buffered.
func (c *tlsConn) Read(p []byte) (int, error) {
	n, err := c.session.Read(p)
	if t := c.transport; err == nil && t.readAhead != nil {
		t.bufferedOnly = true
		for n < len(p) && t.readAhead.Buffered() > 0 {
			more, err := c.session.Read(p[n:])
			n += more
			if err != nil {
				break // crypto/tls repeats any error but a timeout on the next read
			}
		}
		t.bufferedOnly = false
	}
	return n, markTampered(err)
}

// Write implements [net.Conn]. After an error, all further writes fail.
func (c *tlsConn) Write(p []byte) (int, error) { return c.writeParts(c.Conn, p) }

// sealBuffers pools the buffers that hold outgoing records.
var sealBuffers = sync.Pool{New: func() any { return new([]byte) }}

// writeParts encrypts parts and writes them to socket in order. It returns the
// number of plaintext bytes that were definitely written.
func (c *tlsConn) writeParts(socket io.Writer, parts ...[]byte) (sent int, err error) {
	buf := sealBuffers.Get().(*[]byte)
	defer sealBuffers.Put(buf)
	records := (*buf)[:0]
	buffered := 0
	flush := func() {
		if c.writeErr == nil {
			_, c.writeErr = socket.Write(records)
		}
		if c.writeErr == nil {
			sent += buffered
		}
		records = records[:0]
		buffered = 0
	}
	for _, part := range parts {
		for len(part) > 0 && c.writeErr == nil {
			n := min(len(part), sealBatchSize-buffered)
			records, c.writeErr = c.seal(records, part[:n])
			part = part[n:]
			buffered += n
			if buffered == sealBatchSize {
				flush()
			}
		}
	}
	if buffered > 0 {
		flush()
	}
	*buf = records
	return sent, c.writeErr
}

// seal appends the TLS records for plaintext to records without blocking. The
// result must be sent before any later records.
func (c *tlsConn) seal(records, plaintext []byte) (_ []byte, err error) {
	c.transport.beginBatch(records)
	for len(plaintext) > 0 && err == nil {
		n := min(len(plaintext), recordPayloadSize)
		_, err = c.session.Write(plaintext[:n])
		plaintext = plaintext[n:]
	}
	// A rejected incoming record also fails writes, possibly before the reader
	// has reported it.
	return c.transport.endBatch(), markTampered(err)
}

// A tlsTransport is the connection that crypto/tls reads and writes. After the
// TLS handshake, its writes go to a buffer.
type tlsTransport struct {
	net.Conn
	source       io.Reader     // reads from Conn
	readAhead    *bufio.Reader // buffers source; nil until the first burst
	bufferedOnly bool          // whether Read times out instead of reading from source
	established  bool          // whether the TLS handshake is complete

	// mu guards the fields below. The reading goroutine also writes, when
	// crypto/tls responds to a key update or an invalid record.
	mu      sync.Mutex
	pending []byte
	inBatch bool
}

// Read implements [net.Conn]. Package crypto/tls reads little more than one
// record at a time, so Read starts buffering once data arrives in larger bursts.
func (t *tlsTransport) Read(p []byte) (int, error) {
	if t.readAhead != nil {
		if t.bufferedOnly && t.readAhead.Buffered() == 0 {
			return 0, os.ErrDeadlineExceeded
		}
		return t.readAhead.Read(p)
	}
	n, err := t.source.Read(p)
	if t.established && n == len(p) && n >= recordPayloadSize/2 {
		t.readAhead = bufio.NewReaderSize(t.source, readAheadSize)
	}
	return n, err
}

// Write implements [net.Conn].
func (t *tlsTransport) Write(p []byte) (int, error) {
	if !t.established {
		return t.Conn.Write(p)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.inBatch && len(t.pending) > maxControlBytes {
		return 0, ErrSlow
	}
	t.pending = append(t.pending, p...)
	return len(p), nil
}

// beginBatch makes t append its pending and future records to buf.
func (t *tlsTransport) beginBatch(buf []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pending = append(buf, t.pending...)
	t.inBatch = true
}

// endBatch returns the extended buffer to the caller of beginBatch.
func (t *tlsTransport) endBatch() (buf []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	buf = t.pending
	t.pending = nil
	t.inBatch = false
	return buf
}
