//go:build unix

package mux

import (
	"io"
	"net"
	"os"
	"syscall"
)

// A directWriter writes to a socket without blocking. It is not safe for
// concurrent use.
type directWriter struct {
	raw syscall.RawConn
	buf []byte
	n   int
	try func(fd uintptr) bool
}

// newDirectWriter returns a directWriter for nc, or nil if nc is not a plain
// TCP connection (for example, if it uses TLS).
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

// write writes as much of b as the socket accepts and returns the number of
// bytes written. Errors are ignored, because the blocking write of the
// remainder will report them.
func (d *directWriter) write(b []byte) int {
	d.buf = b
	d.n = 0
	err := d.raw.Write(d.try)
	d.buf = nil
	if err != nil {
		return 0
	}
	return max(d.n, 0)
}

// writeParts writes as much of parts as the socket accepts and returns the
// number of bytes written. It returns no error if the socket buffer is full, or
// if a deadline that was set for an earlier write has expired.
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

// A directSocket reads and writes like its net.Conn, but uses [sysRead] and
// [sysWrite]. It is not safe for concurrent use.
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
	s.call = sysRead
	s.buf = b
	n, err := s.result("read", s.raw.Read(s.try))
	if n == 0 && err == nil && len(b) > 0 {
		return 0, io.EOF
	}
	return n, err
}

func (s *directSocket) Write(b []byte) (written int, err error) {
	for n := 0; written < len(b) && err == nil; written += n {
		s.call = sysWrite
		s.buf = b[written:]
		n, err = s.result("write", s.raw.Write(s.try))
	}
	return written, err
}

// result returns the outcome of the last system call. waitErr is the error, if
// any, from waiting for the socket to become ready.
func (s *directSocket) result(call string, waitErr error) (int, error) {
	s.buf = nil
	if waitErr != nil {
		return 0, waitErr
	}
	return max(s.n, 0), os.NewSyscallError(call, s.err)
}
