//go:build unix

package chaos

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

func TestReadBatchChecksEachKey(t *testing.T) {
	p := startService(t)
	board := p.board
	b := batch{"current": 0, "stale": 1, "wrong": 2, "lost": 3, "failed": 4, "overtaken": 5}
	for _, i := range b {
		board.attempted[i].Store(2)
		board.acked[i].Store(2)
	}
	err := p.readBatch("rows", b, func([]string) (map[string]string, error) {
		// A write that is acknowledged during the read need not be visible.
		board.attempted[b["overtaken"]].Store(3)
		board.acked[b["overtaken"]].Store(3)
		values := map[string]string{"current": "2", "stale": "1", "wrong": "3", "overtaken": "2"}
		return values, &peercache.KeysError{Errs: map[string]error{"failed": peercache.ErrUnavailable}}
	})
	require.ErrorIs(t, err, peercache.ErrUnavailable)
	require.EqualValues(t, 1, p.stats.stale.Load())
	require.EqualValues(t, 1, p.stats.wrong.Load())
	require.EqualValues(t, 1, p.stats.lost.Load())
}
