package replication_test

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

// attempted is a cluster in which a write is about to be made by a node that does not
// own its key, and its value is replaced while its writer waits.
type attempted struct {
	*peercachetest.Cluster
	all   []*peercache.Cache[string]
	key   string // node 0 owns it, then 1, then 2
	clear bool   // the cache is cleared before the value is replaced
	ended chan error
}

func newRetryFixture(t *testing.T) *attempted {
	c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
	c.Network.DelayAll(10 * time.Millisecond)
	a := &attempted{Cluster: c, all: clustertest.NewCaches(t, c, peercache.Options[string]{}), key: clustertest.KeyOf(c, 0, 1, 2), ended: make(chan error, 1)}
	require.NoError(t, a.all[3].Set(t.Context(), a.key, "before"))
	return a
}

// begin makes the write, and returns when its copies have come to the other owners
// and their confirmations are on their way.
func (a *attempted) begin() {
	go func() { a.ended <- a.all[3].Set(context.Background(), a.key, "first") }()
	time.Sleep(25 * time.Millisecond)
}

// replace replaces the value when node 0 is taken for dead, by way of an owner that
// has it. The writer waits for node 0 a little longer.
func (a *attempted) replace(t *testing.T, by int) {
	a.WaitFor("node 0 is taken for dead", 3*time.Second, func() bool {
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

func (a *attempted) requireSecond(t *testing.T) {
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

// 1. An owner stamps a write, and dies when one of the two others has its copy. 2. It
// is read there, and replaced. 3. The writer asks the other one, which never heard of
// the operation.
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

// 1. An owner stamps a write, the others have it, and the owner is stopped before they
// have confirmed. 2. It is taken for dead, and the write is replaced. 3. The owner goes
// on, and is told that there is something later that it knows nothing of.
func TestPausedPrimaryDoesNotRepeatWrite(t *testing.T) {
	rounds := 10
	if !long.All() {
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

// The writer is the key's replica, and is stopped when its request is on the way. When it goes on its time for the
// primary is over, and it is the next owner itself.
func TestPausedCoordinatorDoesNotRepeatWrite(t *testing.T) {
	for _, pauseTime := range []time.Duration{2600 * time.Millisecond, 4 * time.Second} {
		t.Run(pauseTime.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(10 * time.Millisecond)
				a := &attempted{Cluster: c, all: clustertest.NewCaches(t, c, peercache.Options[string]{}), key: clustertest.KeyOf(c, 0, 1), ended: make(chan error, 1)}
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
