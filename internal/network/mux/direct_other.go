//go:build !unix

package mux

import (
	"io"
	"net"
)

// direct writes to a socket without waiting, which is not done here.
type directWriter struct{}

func newDirectWriter(net.Conn) *directWriter { return nil }

func (d *directWriter) write([]byte) int { return 0 }

func (*directWriter) writeParts([][]byte) (int, error) { return 0, nil }

func (*directWriter) socket() io.ReadWriter { return nil }
