package test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestNodeThatLeavesIsOutOfEveryTableAtOnce(t *testing.T) {
	long.Test(t)
	for _, n := range []int{2, 3, 10} {
		t.Run(fmt.Sprint(n, " nodes"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, n)
				leaver := c.Nodes[n/2]
				others := slices.Concat(c.Nodes[:n/2], c.Nodes[n/2+1:])
				done := make(chan error, 1)
				go func() { done <- leaver.Shutdown(context.Background()) }()
				c.WaitFor("it is in no table", clustertest.LeaveDetectionTime, func() bool {
					return !slices.ContainsFunc(others, func(n *peercache.Node) bool { return lists(n, leaver) })
				})
				began := time.Now()
				require.NoError(t, <-done)
				require.Less(t, time.Since(began), time.Second)

				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgreeAmong(others...), "it does not come back")
			})
		})
	}
}

// 1. A process crashes, and is started again. 2. The new one leaves before the heartbeats have noticed
// the crash. The others do not take the one that crashed for a member again.
func TestCrashedProcessStaysGoneWhenTheNextOneLeaves(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := plain(t, c)
		crashed := c.Nodes[0]
		next := c.Restart(0)
		c.WaitAgree()
		c.Shutdown(0)
		require.False(t, lists(next, crashed), "by the one that has left")
		for began := time.Now(); time.Since(began) < 3*time.Second; time.Sleep(10 * time.Millisecond) {
			for _, n := range c.Running() {
				require.False(t, lists(n, crashed), time.Since(began))
			}
		}
		require.NoError(t, all[1].Set(t.Context(), "key", "value"))
	})
}

func TestAllButOneLeaveAtOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		var leavers sync.WaitGroup
		for _, n := range c.Nodes[1:] {
			leavers.Go(func() { assert.NoError(t, n.Shutdown(context.Background())) })
		}
		leavers.Wait()
		require.LessOrEqual(t, c.WaitAgreeAmong(c.Nodes[0]), clustertest.LeaveDetectionTime)
	})
}

// 1. Three of four leave at once, and two of them are heard late by the others. 2. The
// one that stays takes these two for the next owners of what the first has. 3. They
// know that they leave, and take the one that stays for that.
func TestAllButOneLeaveAtOnceAndLoseNothing(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys, noise := clustertest.KeysOf(c, 100, 0), make([]byte, 10<<10)
		rand.NewChaCha8([32]byte{}).Read(noise)
		value := string(noise)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, value))
		}
		c.Network.Rate(c.Host(0), c.Host(3), 500<<10)
		for _, from := range []int{1, 2} {
			for _, to := range []int{0, 3} {
				c.Network.Delay(c.Host(from), c.Host(to), 300*time.Millisecond)
			}
		}
		var leavers sync.WaitGroup
		for _, n := range c.Nodes[:3] {
			leavers.Go(func() { assert.NoError(t, n.Shutdown(context.Background())) })
		}
		leavers.Wait()
		for _, key := range keys {
			v, err := all[3].Get(t.Context(), key)
			require.NoError(t, err, key)
			require.Equal(t, value, v)
		}
	})
}

// What a node that leaves was asked it answers after it is out of all tables, and
// whichever member asked waits for that: what it loads is not loaded again.
func TestNodeThatLeavesAnswersWhatItWasAsked(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.DelayAll(5 * time.Millisecond)
		var loads atomic.Int64
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			time.Sleep(500 * time.Millisecond)
			return fmt.Sprint("load ", loads.Add(1)), nil
		}})
		for i := range 20 {
			key := clustertest.KeysOf(c, i+1, 0)[i]
			go func() {
				v, err := all[1].Get(context.Background(), key)
				assert.NoError(t, err)
				assert.Contains(t, v, "load ")
			}()
		}
		time.Sleep(50 * time.Millisecond)
		require.NoError(t, c.Nodes[0].Shutdown(t.Context()))
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 20, loads.Load())
	})
}

// A node that has left, and finishes what it was asked, is not told who leaves after
// it: no member joins by what it knows.
func TestNobodyJoinsByANodeThatHasLeft(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var c *peercachetest.Cluster
		c = peercachetest.NewCluster(t, 4, func(i int, cfg *peercache.Config) {
			if i == 3 {
				cfg.Join = []string{c.Addr(0)}
			}
		})
		options := peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			time.Sleep(900 * time.Millisecond)
			return "loaded", nil
		}}
		clustertest.NewCaches(t, c, options)
		client, err := peercache.New(c.StartClient(), "things", options)
		require.NoError(t, err)
		key := clustertest.KeyOf(c, 0)
		c.Shutdown(3)
		asked, left := make(chan error, 1), make(chan error, 1)
		go func() {
			_, err := client.Get(context.Background(), key)
			asked <- err
		}()
		time.Sleep(10 * time.Millisecond)
		go func() { left <- c.Nodes[0].Shutdown(context.Background()) }()
		c.WaitFor("node 0 is in no table", clustertest.LeaveDetectionTime, func() bool {
			return !lists(c.Nodes[1], c.Nodes[0]) && !lists(c.Nodes[2], c.Nodes[0])
		})
		c.Network.Cut(c.Host(0), c.Host(1))
		c.Network.Cut(c.Host(0), c.Host(2))
		go func() { left <- c.Nodes[1].Shutdown(context.Background()) }()
		c.WaitFor("node 1 is in no table", clustertest.LeaveDetectionTime, func() bool { return !lists(c.Nodes[2], c.Nodes[1]) })
		require.Len(t, c.Start(3).Members(), 1, "it finds nobody, as long as it knows of node 0 alone")
		require.Empty(t, left, "node 0 is still at it")
		require.NoError(t, <-asked)
		require.NoError(t, <-left)
		require.NoError(t, <-left)
	})
}

func TestShutdownWithEndedContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		began := time.Now()
		require.ErrorIs(t, c.Nodes[1].Shutdown(ctx), context.Canceled)
		require.Less(t, time.Since(began), time.Millisecond)
		require.ErrorIs(t, c.Nodes[1].WaitReady(context.Background()), peercache.ErrClosed)
		waitTables(c, clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2])
	})
}

func TestShutdownWhileCutOff(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		began := time.Now()
		require.NoError(t, c.Nodes[0].Shutdown(context.Background()), "nobody hears it, which is no error")
		require.LessOrEqual(t, time.Since(began), clustertest.FailureDetectionTime+time.Second)
		waitTables(c, clustertest.FailureDetectionTime, c.Nodes[1], c.Nodes[2])

		c.Network.HealAll()
		time.Sleep(time.Minute)
		require.Zero(t, c.WaitAgreeAmong(c.Nodes[1], c.Nodes[2]))
	})
}

func TestShutdownEndsWithItsContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		began := time.Now()
		err := c.Nodes[0].Shutdown(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "peercache: shutdown")
		require.WithinDuration(t, began.Add(100*time.Millisecond), time.Now(), time.Millisecond)
	})
}

func TestShutdownAndCloseTogether(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		n := c.Nodes[1]
		var calls sync.WaitGroup
		for range 2 {
			calls.Go(func() {
				if err := n.Shutdown(context.Background()); err != nil {
					assert.ErrorIs(t, err, peercache.ErrClosed)
				}
			})
			calls.Go(func() { assert.NoError(t, n.Close()) })
		}
		calls.Wait()
		require.NoError(t, n.Shutdown(context.Background()))
		require.NoError(t, n.Close())
		waitTables(c, clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2])
	})
}

func TestCloseEndsAShutdownUnderWay(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		c.Network.Cut(c.Host(0), c.Host(1))
		result := make(chan error, 1)
		go func() { result <- c.Nodes[0].Shutdown(context.Background()) }()
		time.Sleep(100 * time.Millisecond)
		began := time.Now()
		require.NoError(t, c.Nodes[0].Close())
		require.Less(t, time.Since(began), time.Millisecond)
		require.ErrorIs(t, <-result, peercache.ErrClosed)
	})
}

func TestAfterClose(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		n := c.Nodes[0]
		self := n.Self()
		require.NoError(t, n.Close())

		require.ErrorIs(t, n.WaitReady(context.Background()), peercache.ErrClosed)
		require.ErrorIs(t, n.SetMaxBytes(1<<20), peercache.ErrClosed)
		require.Equal(t, self, n.Self())
		require.Equal(t, c.Addr(0), n.Addr())
		require.NotPanics(t, func() {
			n.Members()
			n.Owners("users", "42")
			n.Stats()
			n.Rediscover()
		})
		w := httptest.NewRecorder()
		n.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/_peercache/v1/connect", nil))
		require.GreaterOrEqual(t, w.Code, 400)

		_, err := c.Network.DialContext(context.Background(), "tcp", c.Addr(0))
		require.Error(t, err, "nobody listens")
	})
}

func TestCloseWhileTheFirstRoundIsUnderWay(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		nw.Host("10.0.0.2").Vanish()
		listener, err := nw.Listen("10.0.0.1:7600")
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		began := time.Now()
		n, err := peercache.Start(ctx, peercache.Config{
			Listener: listener, Join: []string{"10.0.0.2:7600"}, DialContext: nw.Host("10.0.0.1").DialContext,
		})
		require.NoError(t, err)
		require.Equal(t, 100*time.Millisecond, time.Since(began))
		require.Equal(t, peercache.MemberJoining, n.Self().State)
		require.Empty(t, n.Owners("users", "42"))
		ready := make(chan error, 1)
		go func() { ready <- n.WaitReady(context.Background()) }()
		synctest.Wait()
		require.NoError(t, n.Close())
		require.ErrorIs(t, <-ready, peercache.ErrClosed)
		require.Equal(t, 100*time.Millisecond, time.Since(began))
		require.Zero(t, nw.Open())
	})
}

func TestStartWithEndedContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		listener, err := nw.Listen("10.0.0.1:7600")
		require.NoError(t, err)
		_, err = peercache.Start(ctx, peercache.Config{Listener: listener})
		require.ErrorIs(t, err, context.Canceled)
	})
}

// TestLeavesRightAfterAnotherJoined: the member that has just joined gets what the leaver holds.
func TestLeavesRightAfterAnotherJoined(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		names := clustertest.NewCache(t, c.Nodes[0], peercache.Options[int]{})
		for i := range 100 {
			require.NoError(t, names.Set(t.Context(), fmt.Sprint(i), i))
		}
		heir := clustertest.NewCache(t, c.Start(1), peercache.Options[int]{})
		c.Shutdown(0)
		count, err := heir.Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, 100, count)
	})
}
