package repair

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/ring"
)

// slowClock delays each reading until isFast is set. The delay lets other goroutines queue
// for a lock that the reader holds.
type slowClock struct {
	clock.Clock
	isFast atomic.Bool
}

func (c *slowClock) Elapsed() time.Duration {
	if !c.isFast.Load() {
		time.Sleep(time.Millisecond)
	}
	return c.Clock.Elapsed()
}

// Read repairs need Shards.mu, and must not wait until all orphans have been dropped.
func TestDropOrphansReleasesLock(t *testing.T) {
	h := newTestShards()
	h.installMembers(testMeta(h.local.Incarnation, ring.Joining))
	h.installMembers(testMeta(h.local.Incarnation+1, ring.Active))
	for shard := range ring.Shards {
		h.orphans[shard] = orphan{lastHeld: longAgo, lastReceived: longAgo}
	}
	slow := &slowClock{Clock: h.local.Clock}
	h.local.Clock = slow
	var wg sync.WaitGroup
	var isDone atomic.Bool
	wg.Go(func() {
		h.dropOrphans()
		isDone.Store(true)
	})
	left := ring.Shards
	for left == ring.Shards && !isDone.Load() {
		h.mu.Lock()
		left = len(h.orphans)
		h.mu.Unlock()
	}
	slow.isFast.Store(true)
	wg.Wait()
	require.NotZero(t, left, "the lock was held until the last orphan was dropped")
	require.Empty(t, h.orphans)
}
