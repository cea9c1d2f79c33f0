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

// joinThem is in the environment of a process that is a peer, with the addresses of those before it.
const joinThem = "PEERCACHE_BACKUP_JOIN"

// bePeer holds a part of the cluster, until its parent ends.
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
	if err := node.WaitReady(ctx); err != nil {
		return err
	}
	fmt.Println(node.Addr())
	io.Copy(io.Discard, os.Stdin) // until the parent closes it, or is no more
	return nil
}

// A peer is one of the processes as their parent sees it.
type peer struct {
	addr string
	*child.Process
}

// startCluster starts some peers, and a node that uses them and is none.
func startCluster(ctx context.Context, count int) (peers []*peer, node *peercache.Node, cache *peercache.Cache[int64], err error) {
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
		peers, join = append(peers, p), append(join, p.addr)
	}
	node, err = peercache.Start(ctx, peercache.Config{Client: true, Join: join, Logger: slog.New(slog.DiscardHandler)})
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

// startPeer starts this program again as a peer, and returns when it is ready.
func startPeer(join []string) (*peer, error) {
	process, err := child.Start(joinThem + "=" + strings.Join(join, " "))
	if err != nil {
		return nil, err
	}
	p := &peer{Process: process}
	if p.addr, err = bufio.NewReader(p.Stdout).ReadString('\n'); err != nil {
		p.Kill()
		return nil, fmt.Errorf("a peer ended too early: %w", err)
	}
	p.addr = strings.TrimSpace(p.addr)
	return p, nil
}

// killAll ends peers as kill -9 does. Those that are dead already stay so.
func killAll(peers []*peer) {
	for _, p := range peers {
		p.Signal(os.Kill) // first, so that they die together
	}
	for _, p := range peers {
		p.Kill()
	}
}
