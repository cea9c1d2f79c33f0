package linearizable

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestNewRightAfterStartDetectsMismatch opens a Linearizable cache as Available
// before any peer has sent its list of caches to the new member.
func TestNewRightAfterStartDetectsMismatch(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		c.Network.DelayAll(20 * time.Millisecond)
		_, err := peercache.New(c.Start(3), "locks", peercache.Options[string]{})
		require.ErrorContains(t, err, "consistency mismatch")
	})
}

// TestAvailableCacheStopsOnMismatch opens a Linearizable cache as Available on
// a member that has not found its peers yet.
func TestAvailableCacheStopsOnMismatch(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		right := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		c.Network.DelayAll(20 * time.Millisecond)
		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3))
		late := c.Start(3)
		wrong, err := peercache.New(late, "locks", peercache.Options[string]{Load: clustertest.EchoKey})
		require.NoError(t, err)
		readAll := func(check func(error)) {
			for i := range 1000 {
				_, err := wrong.Get(ctx, fmt.Sprint(i%50))
				check(err)
			}
		}
		readAll(func(err error) { require.NoError(t, err) })
		require.Positive(t, wrong.Stats().NearHits)

		c.Network.HealAll()
		for len(late.Members()) == 1 {
			time.Sleep(time.Millisecond)
		}
		mismatch := func(err error) {
			t.Helper()
			require.ErrorContains(t, err, "consistency mismatch")
			require.NotErrorIs(t, err, peercache.ErrUnavailable)
		}
		requireStopped := func() {
			// The writes run concurrently, so that all start before any peer responds.
			errs := make(chan error, 200)
			for i := range cap(errs) {
				go func() { errs <- wrong.Set(ctx, fmt.Sprint("lock", i), "mine", peercache.IfAbsent()) }()
			}
			for range cap(errs) {
				mismatch(<-errs)
			}
			readAll(mismatch)
			_, err := wrong.GetMany(ctx, []string{"1", "2"})
			mismatch(err)
			_, err = wrong.Len(ctx)
			mismatch(err)
			_, _, err = wrong.Scan(ctx, 0, 10)
			mismatch(err)
			mismatch(wrong.Clear(ctx))
		}
		requireStopped()
		c.WaitAgree()
		requireStopped()

		// The stopped cache does not keep correct members from opening the cache.
		require.NoError(t, right[0].Close())
		right[0] = newLinear(t, "locks", peercache.Options[string]{}, c.Nodes[0])[0]

		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3))
		time.Sleep(3 * time.Minute)
		requireStopped()
		c.Network.HealAll()
		time.Sleep(clustertest.RejoinDetectionTime)
		requireStopped()

		// A migration to Available needs no delay.
		for _, cache := range right {
			require.NoError(t, cache.Close())
		}
		migrated, err := peercache.New(c.Nodes[0], "locks", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, migrated.Set(ctx, "k", "v"))
		clustertest.RequireAll(t, "k", "v", migrated, wrong)
	})
}

// TestRejectedNewDoesNotStopAvailableCache checks that a member whose New fails
// with a mismatch has no effect on the members that already use the cache.
func TestRejectedNewDoesNotStopAvailableCache(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		c.Network.DelayAll(20 * time.Millisecond)
		rejected := make(chan error, 1)
		go func() {
			_, err := peercache.New(c.Nodes[1], cache.Name(), peercache.Options[string]{
				Consistency: peercache.Linearizable,
			})
			rejected <- err
		}()
		key := clustertest.KeyOf(c, 0, 2)
		for range 200 {
			_, _, err := cache.Lookup(t.Context(), key)
			require.NoError(t, err)
			time.Sleep(time.Millisecond)
		}
		require.ErrorContains(t, <-rejected, "consistency mismatch")
	})
}
