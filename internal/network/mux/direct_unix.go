//go:build unix

package mux

import (
	"io"
	"net"
	"os"
	"syscall"
)

// direct writes to a socket without waiting. One goroutine at a time uses it.
type directWriter struct {
	raw syscall.RawConn
	buf []byte
	n   int
	try func(fd uintptr) bool
}

// newDirect returns nil for connections that are no sockets, such as TLS.
func newDirectWriter(nc net.Conn) *directWriter {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return nil
	}
	d := &directWriter{raw: raw}
	d.try = func(fd uintptr) bool {
		d.n, _ = sysWrite(int(fd), d.buf)
		return true
	}
	return d
}

// write returns how many bytes of b the socket took. What keeps it from taking
// all is for the next writer to find out.
func (d *directWriter) write(b []byte) int {
	d.buf, d.n = b, 0
	err := d.raw.Write(d.try)
	d.buf = nil
	if err != nil {
		return 0
	}
	return max(d.n, 0)
}

// writeParts returns how many bytes of parts the socket took. A full socket is no error, nor is a deadline of earlier writes.
func (d *directWriter) writeParts(parts [][]byte) (n int, err error) {
	_ = d.raw.Write(func(fd uintptr) bool {
		n, err = sysWritev(int(fd), parts)
		return true
	})
	if err == syscall.EAGAIN || err == syscall.EINTR {
		return 0, nil
	}
	return n, os.NewSyscallError("writev", err)
}

// A directSocket reads or writes as its net.Conn would, by [sysRead] or [sysWrite]. One goroutine uses it.
type directSocket struct {
	raw  syscall.RawConn
	call func(fd int, b []byte) (int, error)
	buf  []byte
	n    int
	err  error
	try  func(fd uintptr) bool
}

func (d *directWriter) socket() io.ReadWriter {
	s := &directSocket{raw: d.raw}
	s.try = func(fd uintptr) bool {
		for s.err = syscall.EINTR; s.err == syscall.EINTR; {
			s.n, s.err = s.call(int(fd), s.buf)
		}
		return s.err != syscall.EAGAIN
	}
	return s
}

func (s *directSocket) Read(b []byte) (int, error) {
	s.call, s.buf = sysRead, b
	n, err := s.result("read", s.raw.Read(s.try))
	if n == 0 && err == nil && len(b) > 0 {
		return 0, io.EOF
	}
	return n, err
}

func (s *directSocket) Write(b []byte) (written int, err error) {
	for n := 0; written < len(b) && err == nil; written += n {
		s.call, s.buf = sysWrite, b[written:]
		n, err = s.result("write", s.raw.Write(s.try))
	}
	return written, err
}

// result returns what came of a call. waited is the error of waiting for the socket.
func (s *directSocket) result(call string, waitErr error) (int, error) {
	if s.buf = nil; waitErr != nil {
		return 0, waitErr
	}
	return max(s.n, 0), os.NewSyscallError(call, s.err)
}
