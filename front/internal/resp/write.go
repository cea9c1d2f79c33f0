package resp

import (
	"slices"
	"strconv"
)

// Write appends v to the pending replies. Large strings are sent without being
// copied, so they must not point into the connection's read buffer.
func (c *Conn) Write(v Value) {
	switch kind := v.Kind; {
	case c.RESP3 && (kind == KindNull || kind == KindNullArray):
		c.writeLine('_', nil)
	case kind == KindNull:
		c.writeHeader('$', -1)
	case kind == KindNullArray:
		c.writeHeader('*', -1)
	case kind == KindStatus:
		c.writeLine('+', v.Bytes)
	case kind == KindError:
		c.writeLine('-', v.Bytes)
	case kind == KindInt:
		c.writeHeader(':', v.Int)
	case c.RESP3 && kind == KindVerbatim:
		c.writeString('=', append([]byte("txt:"), v.Bytes...))
	case kind == KindBulk || kind == KindVerbatim:
		c.writeString('$', v.Bytes)
	case c.RESP3 && kind == KindMap:
		c.writeHeader('%', int64(len(v.Elems)/2))
	default:
		c.writeHeader('*', int64(len(v.Elems)))
	}
	for _, elem := range v.Elems {
		c.Write(elem)
	}
}

// writeLine writes a one-line reply. It replaces line breaks in text with spaces,
// because they would start another reply.
func (c *Conn) writeLine(prefix byte, text []byte) {
	c.Out = append(slices.Grow(c.Out, len(text)+3), prefix)
	for _, b := range text {
		if b == '\r' || b == '\n' {
			b = ' '
		}
		c.Out = append(c.Out, b)
	}
	c.Out = append(c.Out, "\r\n"...)
}

func (c *Conn) writeHeader(prefix byte, n int64) {
	c.Out = append(strconv.AppendInt(append(c.Out, prefix), n, 10), "\r\n"...)
}

func (c *Conn) writeString(prefix byte, b []byte) {
	c.writeHeader(prefix, int64(len(b)))
	c.WriteValue(b)
	c.Out = append(c.Out, "\r\n"...)
}
