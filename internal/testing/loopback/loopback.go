// Package loopback reserves TCP ports for servers that open their own listeners.
//
// A port that is closed and bound again can be taken by another socket in
// between. A reserved port stays bound throughout. Unlike a listener that a child
// process inherits, a reservation also works for third-party servers, and dials
// are refused while a killed server is down, which is how peers detect its exit.
package loopback

import "net"

// Reserve returns count distinct host:port addresses on 127.0.0.1. Until release
// is called, the system does not pick their ports for outgoing connections or for
// listeners on port 0. A server can listen on such an address any number of
// times, provided that it sets SO_REUSEADDR, as Go and most servers do.
func Reserve(count int) (addrs []string, release func(), err error) {
	var conns []net.Conn
	release = func() {
		for _, conn := range conns {
			conn.Close()
		}
	}
	for range count {
		dialed, accepted, err := connect()
		if err != nil {
			release()
			return nil, nil, err
		}
		conns = append(conns, dialed, accepted)
		addrs = append(addrs, accepted.LocalAddr().String())
	}
	return addrs, release, nil
}

// connect returns both ends of a connection to a temporary listener. The accepted
// end keeps the port bound after the listener is closed.
func connect() (dialed, accepted net.Conn, err error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, nil, err
	}
	defer listener.Close()
	if dialed, err = net.Dial("tcp", listener.Addr().String()); err != nil {
		return nil, nil, err
	}
	if accepted, err = listener.Accept(); err != nil {
		dialed.Close()
		return nil, nil, err
	}
	return dialed, accepted, nil
}

// TB is the part of testing.TB that this package uses. Example programs import
// this package, so it does not import package testing.
type TB interface {
	Cleanup(func())
	Fatal(...any)
	Helper()
}

// Addrs is like [Reserve], but releases the addresses when the test ends.
func Addrs(t TB, count int) []string {
	t.Helper()
	addrs, release, err := Reserve(count)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(release)
	return addrs
}

// Addr is like [Addrs] for a single address.
func Addr(t TB) string {
	t.Helper()
	return Addrs(t, 1)[0]
}
