package main

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestResetConsensus crashes two of three members and resets the group through the
// survivor, which has a copy of every key. MinMembers is 1 so that the survivor
// can serve requests alone.
func TestResetConsensus(t *testing.T) {
	long.Medium(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var nodes []*peercache.Node
	var addrs []string
	for i := range 3 {
		node, err := peercache.Start(ctx, peercache.Config{
			Name:              fmt.Sprint("node-", i),
			Listen:            "127.0.0.1:0",
			Join:              addrs,
			ReplicationFactor: 3,
			Logger:            slog.New(slog.DiscardHandler),
			Consensus:         consensus.New(consensus.Options{MinMembers: 1}),
		})
		require.NoError(t, err)
		defer node.Close()
		nodes = append(nodes, node)
		addrs = append(addrs, node.Addr())
	}
	reset := func(flags ...string) (code int, out, errs string) {
		return runTool(t, "", append([]string{"reset-consensus", "-join", addrs[0]}, flags...)...)
	}
	code, _, errs := reset("-yes")
	require.Equal(t, 1, code)
	require.Contains(t, errs, "no reachable member has a linearizable cache")

	var caches []*peercache.Cache[string]
	for _, node := range nodes {
		require.NoError(t, node.WaitMembers(ctx, len(nodes)))
	}
	for _, node := range nodes {
		cache, err := peercache.New(node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
		caches = append(caches, cache)
	}
	for _, node := range nodes {
		require.NoError(t, node.WaitReady(ctx))
	}
	survivor := nodes[0]
	locks := caches[0]
	require.NoError(t, locks.Set(ctx, "door", "mine"))
	code, _, errs = reset("-yes")
	require.Equal(t, 1, code)
	require.Contains(t, errs, "reset not needed")

	// Unlike Shutdown, Close gives the survivor no proof of the members' deaths.
	nodes[1].Close()
	nodes[2].Close()
	generation := survivor.ConsensusStats().Generation
	var out string
	require.Eventually(t, func() bool {
		code, out, errs = reset()
		return strings.Count(out, "Missing voter") == 2
	}, 30*time.Second, 250*time.Millisecond)
	require.Equal(t, 2, code)
	require.Contains(t, errs, "repeat the command with -yes")
	require.Contains(t, out, "Missing voter: node-1 ("+addrs[1]+")\nMissing voter: node-2 ("+addrs[2]+")\n")
	require.Equal(t, generation, survivor.ConsensusStats().Generation)

	code, out, errs = reset("-yes")
	require.Zero(t, code, errs)
	require.Contains(t, out, "has been reset")
	require.NoError(t, survivor.WaitReady(ctx))
	require.ErrorIs(t, locks.Set(ctx, "door", "yours", peercache.IfAbsent()), peercache.ErrConflict)
	require.NoError(t, locks.Set(ctx, "window", "yours", peercache.IfAbsent()))
}
