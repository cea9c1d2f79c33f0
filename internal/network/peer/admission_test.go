package peer

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAdmissionLimits(t *testing.T) {
	var l *admissionLimiter
	add := func(address string, count int) (conns []*unauthConn) {
		for range count {
			conn, _ := net.Pipe()
			conns = append(conns, l.add(conn, address, false))
		}
		return conns
	}

	l = newAdmissionLimiter()
	oldest := add("peer", 1)[0]
	crowd := add("crowd", 129)
	require.True(t, crowd[0].removed, "an address loses its oldest connection")
	for i := range 512 - 129 {
		add(fmt.Sprint(i), 1)
	}
	require.False(t, crowd[1].removed)
	add("last", 1)
	require.True(t, crowd[1].removed, "the address with the most connections loses the oldest")
	require.False(t, oldest.removed)
	require.Equal(t, 512, l.size())

	l = newAdmissionLimiter()
	for i := range 37 {
		l.addMemberConns(fmt.Sprint(i), 1)
		add(fmt.Sprint(i), 128)
	}
	require.Equal(t, 4096, l.known)
	require.Equal(t, 512, l.unknown, "further connections count as non-member connections")
}
