package gossip

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
)

// A stream is the net.Conn that is passed to memberlist, which writes one
// message in a single call and reads one message. Write adds a length prefix.
// Read returns no data until the whole message has been received and validated.
//
// Memberlist closes a stream only when it has finished processing it, so
// waiting for the streamSet also waits for memberlist's goroutines.
type stream struct {
	net.Conn
	g     *Gossip
	peer  logAddr
	close func() error // closes the connection and untracks the stream

	// inbound is true if the peer opened the stream. The response on such a
	// stream is buffered until Close, because memberlist responds to a
	// push/pull before it merges the received state. Sending the response
	// immediately would allow this race:
	//
	//  1. Node A joins through node B and receives the response, so Join
	//     returns.
	//  2. B shuts down before it has merged A's state, and does not hand its
	//     data off to A.
	inbound  bool
	response []byte

	// The remaining fields are used only by the reading goroutine.
	loaded bool
	in     []byte // unread part of the message
	err    error  // error to return once in is empty
}

func (s *stream) Read(p []byte) (int, error) {
	if !s.loaded {
		s.loaded = true
		s.in, s.err = readMessage(s.Conn)
		if s.err == nil {
			s.err = io.EOF
			if err := validateStream(s.in, s.g.observe); err != nil {
				s.g.drops.malformed.Add(1)
				s.in = nil
				s.err = err
			}
		}
	}
	if len(s.in) == 0 {
		return 0, s.err
	}
	n := copy(p, s.in)
	s.in = s.in[n:]
	return n, nil
}

// readMessage reads a length-prefixed message. The buffer grows as data
// arrives, so a forged length cannot force a large allocation.
func readMessage(r io.Reader) ([]byte, error) {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	size := int64(binary.BigEndian.Uint32(head[:]))
	if size > MaxStream {
		return nil, fmt.Errorf("%w: stream message of %d bytes is too large", errMalformed, size)
	}
	var body bytes.Buffer
	if _, err := io.CopyN(&body, r, size); err != nil {
		return nil, err
	}
	return body.Bytes(), nil
}

func (s *stream) Write(p []byte) (int, error) {
	if len(p) > MaxStream {
		return 0, fmt.Errorf("peercache: gossip: state of %d bytes is too large to send", len(p))
	}
	if err := validateStream(p, nil); err != nil {
		s.g.warnIncompatible(err)
	}
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 4+len(p)), uint32(len(p)))
	if s.inbound {
		s.response = append(b, p...) // A stream carries only one response.
		return len(p), nil
	}
	if _, err := s.Conn.Write(append(b, p...)); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Close sends the buffered response, if any, closes the connection and removes
// the stream from its streamSet.
func (s *stream) Close() error { return s.close() }

// RemoteAddr returns the address that memberlist logs. It never returns nil,
// which would make memberlist panic.
func (s *stream) RemoteAddr() net.Addr {
	if a := s.Conn.RemoteAddr(); a != nil {
		return a
	}
	return s.peer
}

// A logAddr is a net.Addr that identifies a peer in memberlist's log output.
type logAddr string

func (p Peer) logAddr() logAddr { return logAddr(p.Name + "@" + p.Addr) }

func (logAddr) Network() string  { return "gossip" }
func (a logAddr) String() string { return string(a) }

// A streamSet tracks the open streams.
type streamSet struct {
	mu     sync.Mutex
	open   map[*stream]struct{} // guarded by mu
	closed bool                 // guarded by mu
	wg     sync.WaitGroup       // Add is called with mu held
}

// add wraps conn in a stream and adds it to the set. If the set is full or
// closed, add closes conn and returns false. inbound is true if the peer opened
// conn.
func (ss *streamSet) add(g *Gossip, conn net.Conn, peer logAddr, inbound bool) (*stream, bool) {
	s := &stream{Conn: conn, g: g, peer: peer, inbound: inbound}
	s.close = sync.OnceValue(func() error {
		defer ss.remove(s)
		if len(s.response) > 0 {
			// The peer detects a failure as a missing response.
			_, _ = conn.Write(s.response)
		}
		return conn.Close()
	})
	ss.mu.Lock()
	ok := !ss.closed && len(ss.open) < MaxStreams
	if ok {
		if ss.open == nil {
			ss.open = make(map[*stream]struct{})
		}
		ss.open[s] = struct{}{}
		ss.wg.Add(1)
	}
	ss.mu.Unlock()
	if !ok {
		conn.Close()
	}
	return s, ok
}

func (ss *streamSet) remove(s *stream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	delete(ss.open, s)
	ss.wg.Done()
}

// closeAll closes the underlying connection of every stream and rejects new
// streams. The goroutines that use the streams then get errors and close them.
func (ss *streamSet) closeAll() {
	ss.mu.Lock()
	ss.closed = true
	conns := make([]net.Conn, 0, len(ss.open))
	for s := range ss.open {
		conns = append(conns, s.Conn)
	}
	ss.mu.Unlock()
	for _, c := range conns {
		c.Close()
	}
}

// wait blocks until every stream has been closed by the goroutine that uses it.
func (ss *streamSet) wait() { ss.wg.Wait() }
