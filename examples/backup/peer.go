package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/examples/internal/child"
)

// joinEnv names the environment variable that makes this program run as a peer.
// Its value is the space-separated list of addresses to join.
const joinEnv = "PEERCACHE_BACKUP_JOIN"

// runPeer runs a cluster member until the parent process exits.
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
	if err := node.WaitReady(ctx); err != nil {
		return err
	}
	fmt.Println(node.Addr())
	io.Copy(io.Discard, os.Stdin) // block until the parent closes the pipe or exits
	return nil
}

// A peer is the parent's handle on a child process that runs a cluster member.
type peer struct {
	addr string
	*child.Process
}

// startCluster starts count peers and connects to them with a client node,
// which stores no data itself.
func startCluster(ctx context.Context, count int) (
	peers []*peer, node *peercache.Node, cache *peercache.Cache[int64], err error,
) {
	defer func() {
		if err != nil {
			killAll(peers)
		}
	}()
	var join []string
	for range count {
		p, err := startPeer(join)
		if err != nil {
			return peers, nil, nil, err
		}
		peers = append(peers, p)
		join = append(join, p.addr)
	}
	node, err = peercache.Start(ctx, peercache.Config{
		Client: true,
		Join:   join,
		Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return peers, nil, nil, err
	}
	if err = node.WaitMembers(ctx, count); err == nil {
		cache, err = peercache.New(node, "counters", peercache.Options[int64]{})
	}
	if err != nil {
		node.Close()
	}
	return peers, node, cache, err
}

// startPeer runs this program as a child process and waits until the new peer
// is ready.
func startPeer(join []string) (*peer, error) {
	process, err := child.Start(joinEnv + "=" + strings.Join(join, " "))
	if err != nil {
		return nil, err
	}
	p := &peer{Process: process}
	if p.addr, err = bufio.NewReader(p.Stdout).ReadString('\n'); err != nil {
		p.Kill()
		return nil, fmt.Errorf("peer exited before it was ready: %w", err)
	}
	p.addr = strings.TrimSpace(p.addr)
	return p, nil
}

// killAll kills the peers with SIGKILL and waits for them to exit. It is safe
// to call on peers that have already exited.
func killAll(peers []*peer) {
	for _, p := range peers {
		p.Signal(os.Kill) // Signal every peer before waiting, so that they all die at once.
	}
	for _, p := range peers {
		p.Kill()
	}
}
