//go:build !unix

package mux

import (
	"io"
	"net"
)

// direct writes to a socket without waiting, which is not done here.
type direct struct{}

func newDirect(net.Conn) *direct { return nil }

func (d *direct) write([]byte) int { return 0 }

func (*direct) writeParts([][]byte) (int, error) { return 0, nil }

func (*direct) socket() io.ReadWriter { return nil }
