package main

import (
	"context"
	"errors"
	"net"
	"sync"
)

// A link is a process's network connection to its peers. It can be disconnected
// to simulate a network partition.
type link struct {
	mu    sync.Mutex
	down  bool              // whether the link is disconnected; guarded by mu
	conns map[net.Conn]bool // connections to close on disconnect; guarded by mu
}

var errLinkDown = errors.New("network link is down")

func (l *link) isDown() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.down
}

// disconnect closes all connections and refuses new ones until reconnect is
// called.
func (l *link) disconnect() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.down = true
	for conn := range l.conns {
		conn.Close()
	}
	clear(l.conns)
}

func (l *link) reconnect() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.down = false
}

// track registers conn so that disconnect can close it. If the link is down,
// track closes conn and returns errLinkDown.
func (l *link) track(conn net.Conn) (net.Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.down {
		conn.Close()
		return nil, errLinkDown
	}
	if l.conns == nil {
		l.conns = make(map[net.Conn]bool)
	}
	l.conns[conn] = true
	return conn, nil
}

func (l *link) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	if l.isDown() {
		return nil, errLinkDown
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return l.track(conn)
}

func (l *link) listen(addr string) (net.Listener, error) {
	ln, err := net.Listen("tcp", addr)
	return listener{ln, l}, err
}

// A listener drops incoming connections while its link is down.
type listener struct {
	net.Listener
	link *link
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if conn, err = l.link.track(conn); err == nil {
			return conn, nil
		}
	}
}
