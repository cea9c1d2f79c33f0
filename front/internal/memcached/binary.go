package memcached

import (
	"encoding/binary"

	"github.com/peercache/peercache/front/internal/clientconn"
)

// Constants of memcached's binary protocol, which memcached has deprecated.
const (
	binaryHeaderLen    = 24
	binaryResponse     = 0x81 // first byte of a response
	binaryNotSupported = 0x83 // response status
)

// RefuseBinary responds to a buffered request in the binary protocol with an
// error. Merely closing the connection would look like a server that is down,
// which most clients report as a cache miss.
func RefuseBinary(c *clientconn.Conn) {
	const text = "memcached binary protocol is not supported; switch the client to the text protocol " +
		"(Dalli: protocol: :meta; pylibmc: binary=False; PHP: OPT_BINARY_PROTOCOL false)"
	c.WarnOnce(text)
	request := c.Buffered()
	if len(request) < binaryHeaderLen {
		return
	}
	var header [binaryHeaderLen]byte
	header[0] = binaryResponse
	header[1] = request[1] // echo the opcode
	binary.BigEndian.PutUint16(header[6:], binaryNotSupported)
	binary.BigEndian.PutUint32(header[8:], uint32(len(text)))
	copy(header[12:16], request[12:16]) // echo the opaque request ID
	c.Out = append(append(c.Out, header[:]...), text...)
}
