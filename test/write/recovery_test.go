package write

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A retryFixture is a cluster in which a value is overwritten while the
// coordinator of the original write is still waiting for its result.
type retryFixture struct {
	*peercachetest.Cluster
	all   []*peercache.Cache[string]
	key   string // owned by nodes 0, 1 and 2, in that order
	clear bool   // whether to clear the cache before overwriting
	ended chan error
}

func newRetryFixture(t *testing.T) *retryFixture {
	c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
	c.Network.DelayAll(10 * time.Millisecond)
	a := &retryFixture{
		Cluster: c,
		all:     clustertest.NewCaches(t, c, peercache.Options[string]{}),
		key:     clustertest.KeyOf(c, 0, 1, 2),
		ended:   make(chan error, 1),
	}
	require.NoError(t, a.all[3].Set(t.Context(), a.key, "before"))
	return a
}

// begin starts the write. It returns after the write has reached the replicas,
// while their acknowledgements are still in flight.
func (a *retryFixture) begin() {
	go func() { a.ended <- a.all[3].Set(context.Background(), a.key, "first") }()
	time.Sleep(25 * time.Millisecond)
}

// replace waits until node 0 is declared dead, and then overwrites the value
// through node by. The coordinator is still waiting for node 0 at that time.
func (a *retryFixture) replace(t *testing.T, by int) {
	a.WaitFor("node 0 is declared dead", 3*time.Second, func() bool {
		for _, n := range a.Nodes[1:] {
			if len(n.Members()) > 3 {
				return false
			}
		}
		return true
	})
	v, err := a.all[by].Get(t.Context(), a.key)
	require.NoError(t, err)
	require.Equal(t, "first", v)
	if a.clear {
		require.NoError(t, a.all[by].Clear(t.Context()))
	}
	require.NoError(t, a.all[by].Set(t.Context(), a.key, "second"))
}

func (a *retryFixture) requireSecond(t *testing.T) {
	require.NoError(t, <-a.ended)
	time.Sleep(5 * time.Second)
	for i, cache := range a.all {
		if !a.IsRunning(i) {
			continue
		}
		v, err := cache.Get(t.Context(), a.key)
		require.NoError(t, err)
		require.Equal(t, "second", v, fmt.Sprint("node ", i))
	}
}

// A retry must not restore an overwritten value:
//
//  1. The primary applies a write and dies after reaching one of its two
//     replicas.
//  2. The value is read and overwritten on that replica.
//  3. The coordinator retries on the other replica, which never saw the
//     operation.
func TestRetryAfterPrimaryDiesIsIdempotent(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		a := newRetryFixture(t)
		a.Network.Cut(a.Host(0), a.Host(1))
		a.begin()
		a.Vanish(0)
		a.replace(t, 2)
		a.requireSecond(t)
	})
}

// A primary that resumes after a pause must not restore an overwritten value:
//
//  1. The primary replicates a write and is paused before the acknowledgements
//     arrive.
//  2. The primary is declared dead, and the value is overwritten.
//  3. The primary resumes, and its replicas report a newer version that it has
//     not seen.
func TestPausedPrimaryDoesNotRepeatWrite(t *testing.T) {
	long.Medium(t)
	rounds := 10
	if !long.FullScale() {
		rounds = 1
	}
	for round := range 2 * rounds {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				a := newRetryFixture(t)
				a.clear = round%2 == 1
				a.begin()
				a.Pause(0)
				a.replace(t, 1)
				a.Resume(0)
				a.requireSecond(t)
			})
		})
	}
}

// The coordinator is also the key's replica, and is paused while its request is
// in flight. When it resumes, the request has timed out and the coordinator
// fails over to itself. It must not apply the write a second time.
func TestPausedCoordinatorDoesNotRepeatWrite(t *testing.T) {
	for _, pauseTime := range []time.Duration{2600 * time.Millisecond, 4 * time.Second} {
		t.Run(pauseTime.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(10 * time.Millisecond)
				a := &retryFixture{
					Cluster: c,
					all:     clustertest.NewCaches(t, c, peercache.Options[string]{}),
					key:     clustertest.KeyOf(c, 0, 1),
					ended:   make(chan error, 1),
				}
				require.NoError(t, a.all[1].Set(t.Context(), a.key, "before"))
				go func() { a.ended <- a.all[1].Set(context.Background(), a.key, "first") }()
				time.Sleep(5 * time.Millisecond)
				c.Pause(1)
				over := time.After(pauseTime)
				time.Sleep(time.Second)
				clustertest.RequireAll(t, a.key, "first", a.all[0])
				require.NoError(t, a.all[0].Set(t.Context(), a.key, "second"))
				<-over
				c.Resume(1)
				a.requireSecond(t)
			})
		})
	}
}
