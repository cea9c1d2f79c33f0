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

// These environment variables configure a child process as a peer. The first
// holds the address on which the peer serves clients, and the second holds the
// addresses of the peers to join.
const (
	listenEnv = "PEERCACHE_MEMCACHED_CLIENTS"
	joinEnv   = "PEERCACHE_MEMCACHED_JOIN"
)

// runPeer serves a cache to memcached, Redis and HTTP clients until the parent
// process exits. This is the code to copy into your own server.
func runPeer(ctx context.Context) error {
	node, err := peercache.Start(ctx, peercache.Config{
		Listen: "127.0.0.1:0",
		Join:   strings.Fields(os.Getenv(joinEnv)),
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
	ln, err := net.Listen("tcp", os.Getenv(listenEnv))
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
	io.Copy(io.Discard, os.Stdin) // block until the parent closes the pipe or exits
	return nil
}

// A peer is the parent's handle on a child process that runs runPeer.
type peer struct {
	peerAddr, clientAddr string // listen addresses for peers and for clients
	*child.Process
}

// startPeers starts three peers as child processes. They serve clients on ports
// 11211 to 11213 if fixed is true, and on random ports otherwise.
func startPeers(ctx context.Context, fixed bool) (peers []*peer, err error) {
	var join []string
	for i := range 3 {
		clientAddr := "127.0.0.1:0"
		if fixed {
			clientAddr = fmt.Sprintf("127.0.0.1:%d", 11211+i)
		}
		p := new(peer)
		if p.Process, err = child.Start(listenEnv+"="+clientAddr, joinEnv+"="+strings.Join(join, " ")); err != nil {
			return peers, err
		}
		context.AfterFunc(ctx, p.Stop)
		peers = append(peers, p)
		line, err := bufio.NewReader(p.Stdout).ReadString('\n')
		if err != nil {
			return peers, fmt.Errorf("peer %d did not start", i+1)
		}
		p.peerAddr, p.clientAddr, _ = strings.Cut(strings.TrimSpace(line), " ")
		join = append(join, p.peerAddr)
	}
	return peers, nil
}

// stopPeers stops the peers and waits for them to exit.
func stopPeers(peers []*peer) {
	for _, p := range peers {
		p.Stop()
	}
}
