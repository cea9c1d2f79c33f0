//go:build unix

package mux

import (
	"io"
	"net"
	"os"
	"syscall"
)

// direct writes to a socket without waiting. One goroutine at a time uses it.
type direct struct {
	raw syscall.RawConn
	buf []byte
	n   int
	try func(fd uintptr) bool
}

// newDirect returns nil for connections that are no sockets, such as TLS.
func newDirect(nc net.Conn) *direct {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return nil
	}
	d := &direct{raw: raw}
	d.try = func(fd uintptr) bool {
		d.n, _ = sysWrite(int(fd), d.buf)
		return true
	}
	return d
}

// write returns how many bytes of b the socket took. What keeps it from taking
// all is for the next writer to find out.
func (d *direct) write(b []byte) int {
	d.buf, d.n = b, 0
	err := d.raw.Write(d.try)
	d.buf = nil
	if err != nil {
		return 0
	}
	return max(d.n, 0)
}

// writeParts returns how many bytes of parts the socket took. A full socket is no error, nor is a deadline of earlier writes.
func (d *direct) writeParts(parts [][]byte) (n int, err error) {
	_ = d.raw.Write(func(fd uintptr) bool {
		n, err = sysWritev(int(fd), parts)
		return true
	})
	if err == syscall.EAGAIN || err == syscall.EINTR {
		return 0, nil
	}
	return n, os.NewSyscallError("writev", err)
}

// A directReader reads from a socket as its net.Conn would, by [sysRead].
type directReader struct {
	raw syscall.RawConn
	buf []byte
	n   int
	err error
	try func(fd uintptr) bool
}

// reader returns a reader of the socket for one goroutine.
func (d *direct) reader() io.Reader {
	r := &directReader{raw: d.raw}
	r.try = func(fd uintptr) bool {
		for r.err = syscall.EINTR; r.err == syscall.EINTR; {
			r.n, r.err = sysRead(int(fd), r.buf)
		}
		return r.err != syscall.EAGAIN
	}
	return r
}

func (r *directReader) Read(b []byte) (int, error) {
	r.buf = b
	err := r.raw.Read(r.try)
	r.buf = nil
	switch {
	case err != nil:
		return 0, err
	case r.err != nil:
		return 0, os.NewSyscallError("read", r.err)
	case r.n == 0 && len(b) > 0:
		return 0, io.EOF
	}
	return r.n, nil
}
