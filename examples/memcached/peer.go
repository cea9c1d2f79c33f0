package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/examples/internal/child"
	"github.com/peercache/peercache/front"
)

// In the environment of a process that is a peer: the address for its clients, and for which others
// to look.
const (
	asPeer   = "PEERCACHE_MEMCACHED_CLIENTS"
	joinThem = "PEERCACHE_MEMCACHED_JOIN"
)

// bePeer is all that a program does to be one of the servers. It ends when its parent does.
func bePeer(ctx context.Context) error {
	node, err := peercache.Start(ctx, peercache.Config{
		Listen: "127.0.0.1:0",
		Join:   strings.Fields(os.Getenv(joinThem)),
		Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer node.Close()
	shared, err := peercache.New(node, "shared", peercache.Options[front.Item]{Codec: front.Codec{}})
	if err != nil {
		return err
	}
	ln, err := net.Listen("tcp", os.Getenv(asPeer))
	if err != nil {
		return err
	}
	server := &front.Server{Cache: shared}
	defer server.Close()
	go server.Serve(ln)
	if err := node.WaitReady(ctx); err != nil {
		return err
	}
	fmt.Println(node.Addr(), ln.Addr())
	io.Copy(io.Discard, os.Stdin) // until the parent closes it, or is no more
	return nil
}

// A peer is one of the processes as their parent sees it.
type peer struct {
	members, clients string // addresses
	*child.Process
}

// startPeers starts this program again three times.
func startPeers(ctx context.Context, fixed bool) (peers []*peer, err error) {
	var join []string
	for i := range 3 {
		clients := "127.0.0.1:0"
		if fixed {
			clients = fmt.Sprintf("127.0.0.1:%d", 11211+i)
		}
		p := new(peer)
		if p.Process, err = child.Start(asPeer+"="+clients, joinThem+"="+strings.Join(join, " ")); err != nil {
			return peers, err
		}
		context.AfterFunc(ctx, p.Stop)
		peers = append(peers, p)
		line, err := bufio.NewReader(p.Stdout).ReadString('\n')
		if err != nil {
			return peers, fmt.Errorf("peer %d did not start", i+1)
		}
		p.members, p.clients, _ = strings.Cut(strings.TrimSpace(line), " ")
		join = append(join, p.members)
	}
	return peers, nil
}

// endPeers ends the peers that run.
func endPeers(peers []*peer) {
	for _, p := range peers {
		p.Stop()
	}
}
