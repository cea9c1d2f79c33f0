//go:build unix

package chaos

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// startService returns an idle service on a standalone node.
func startService(t *testing.T) *service {
	node, err := peercache.Start(t.Context(), peercache.Config{Consensus: consensus.New(consensus.Options{})})
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	board := new(scoreboard)
	s, err := newService(&peer{board: board, stats: &board.peers[0], node: node, log: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	return s
}

func TestLostSessionsAreDetected(t *testing.T) {
	s := startService(t)
	ctx := t.Context()
	for range 500 {
		require.NoError(t, s.useSession(ctx))
	}
	require.NoError(t, s.readAll(ctx))
	require.Zero(t, s.board.counts().report)

	stored, err := s.sessions.Len(ctx)
	require.NoError(t, err)
	require.Positive(t, stored)
	require.NoError(t, s.sessions.Clear(ctx))
	require.NoError(t, s.readAll(ctx))
	require.EqualValues(t, stored, s.stats.lost.Load())
}

func TestCounterCheck(t *testing.T) {
	// Each counter has had two acknowledged increments, and one with an unknown outcome.
	for _, tt := range []struct {
		name    string
		highest uint64
		stored  int64
		want    Report // after one read and one increment
	}{
		{"unknown increment did not count", 2, 2, Report{}},
		{"unknown increment counted", 2, 3, Report{}},
		{"counter lost", 2, 0, Report{Lost: 2}},
		{"two increments had the same result", 1, 1, Report{Lost: 2}},
		{"increment lost after the unknown one counted", 3, 2, Report{Lost: 2}},
		{"increment counted twice", 2, 4, Report{Wrong: 2}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := startService(t)
			ctx := t.Context()
			c := &s.board.counters[0]
			c.attempted.Store(3)
			c.acked.Store(2)
			c.highest.Store(tt.highest)
			if tt.stored > 0 {
				require.NoError(t, s.counters.Set(ctx, counterKey(0), tt.stored))
			}
			require.NoError(t, s.readCounter(ctx, 0))
			require.NoError(t, s.incrementCounter(ctx, 0))
			require.Equal(t, tt.want, s.board.counts().report)
		})
	}
}
