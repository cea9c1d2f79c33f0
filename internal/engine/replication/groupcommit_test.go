package replication

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A shared request is cancelled at the deadline of an abandoned write, or as soon as
// all of its callers have left.
func TestAbandonedGroupIsCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for abandoned, want := range map[int]time.Duration{1: time.Second, 2: 0} {
			g, start := new(writeGroup), time.Now()
			g.ctx, g.cancel = context.WithCancel(t.Context())
			g.waiting.Store(2)
			for range abandoned {
				g.abandon(&writeCall{start: start, timeout: time.Second})
			}
			<-g.ctx.Done()
			require.Equal(t, want, time.Since(start), "%d of 2 callers left", abandoned)
		}
	})
}
