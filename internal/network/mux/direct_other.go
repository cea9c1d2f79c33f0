//go:build !unix

package mux

import (
	"io"
	"net"
)

// directWriter is a stub. Non-blocking writes are not supported on this
// platform.
type directWriter struct{}

func newDirectWriter(net.Conn) *directWriter { return nil }

func (d *directWriter) write([]byte) int { return 0 }

func (*directWriter) writeParts([][]byte) (int, error) { return 0, nil }

func (*directWriter) socket() io.ReadWriter { return nil }
