package network

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// The roles of the members of a pageCluster.
const (
	pageSender = iota
	pageReceiver
	pageRelay
)

// A pagePath describes how pages travel, and which member may lag.
type pagePath struct {
	name      string
	lagging   int
	consensus bool
	relayed   bool
}

var pagePaths = []pagePath{
	{name: "sender", lagging: pageSender},
	{name: "receiver", lagging: pageReceiver},
	{name: "sender with consensus", lagging: pageSender, consensus: true},
	{name: "receiver with consensus", lagging: pageReceiver, consensus: true},
	{name: "relayed receiver", lagging: pageReceiver, relayed: true},
	{name: "relay", lagging: pageRelay, relayed: true},
}

// A pageCluster has a member that replies to each OpSnapshot with a page.
type pageCluster struct {
	*peercachetest.Cluster
	scheduler        clustertest.LateScheduler
	sender, receiver clustertest.Internals
}

func newPageCluster(t *testing.T, path pagePath, pageBytes int) *pageCluster {
	c := new(pageCluster)
	members := 2 // With a third member, calls could avoid a full link.
	if path.relayed {
		members = 3
	}
	c.Cluster = peercachetest.NewCluster(t, members, func(i int, cfg *peercache.Config) {
		if path.consensus {
			clustertest.WithConsensus(i, cfg)
		}
		if i == path.lagging {
			c.scheduler.Attach(cfg)
		}
	})
	c.Network.SetBuffer(4 << 20) // the limit of TCP's send buffer on Linux
	c.Network.DelayAll(200 * time.Microsecond)
	c.sender = clustertest.InternalsOf(c.Nodes[pageSender])
	c.receiver = clustertest.InternalsOf(c.Nodes[pageReceiver])
	if path.relayed {
		c.Network.Cut(c.Host(pageSender), c.Host(pageReceiver))
		c.WaitFor("the receiver has found the relay", time.Minute, func() bool {
			return clustertest.Err(c.call(t.Context(), protocol.OpPing)) == nil
		})
		time.Sleep(5 * time.Second)
	}
	page := make([]byte, pageBytes)
	handler := c.sender.Peers.Inbound.Handler()
	c.sender.ReplaceServe(func(
		ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
	) mux.Reply {
		if req.Op == protocol.OpSnapshot {
			return mux.Reply{Body: page}
		}
		return handler.Serve(ctx, from, req, progress)
	})
	return c
}

// call sends a request from the receiver of the pages to their sender, and returns its duration.
func (c *pageCluster) call(ctx context.Context, op uint8) (time.Duration, error) {
	start := time.Now()
	_, err := c.receiver.Peers.Call(ctx, c.sender.Peers.Self(), mux.Request{Op: op}, peer.Wait{Limit: time.Minute})
	return time.Since(start), err
}

// On a fast link, a lagging receiver waits for a processor at most six times for a page. The send
// window is suspended during the lag, and lets a page of 2 MiB pass in two round trips. In each
// round trip, the receiver can wait three times: for an earlier write to finish, to write the
// request or an acknowledgement, and to read the data.
//
// If the send window mistook the lag for a full link, it would shrink until a page took over 20
// delays. It shrinks only if the random delays differ enough, so several cases have long delays.
func TestLagDoesNotSlowPages(t *testing.T) {
	long.Medium(t)
	const ms = time.Millisecond
	for _, path := range pagePaths {
		if path.lagging != pageReceiver {
			continue // The late writes of a sender dominate, with or without pacing.
		}
		for _, delay := range []time.Duration{30 * ms, 100 * ms, 300 * ms, 400 * ms, 500 * ms} {
			t.Run(fmt.Sprint(path.name, "/", delay), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := newPageCluster(t, path, store.MaxPageBytes)
					c.scheduler.SetLimit(delay)
					time.Sleep(time.Second)
					const pages, delaysPerPage, delaysToConnect = 5, 6, 14
					var total time.Duration
					for range pages {
						took, err := c.call(t.Context(), protocol.OpSnapshot)
						require.NoError(t, err)
						total += took
					}
					c.scheduler.SetLimit(0)
					require.Less(t, total, (delaysToConnect+pages*delaysPerPage)*delay)
				})
			})
		}
	}
}

// Pages leave room for calls on a slow link, both before a lag and after it. During the lag, they
// must not fill the link until the members drop their connections.
func TestPacingResumesAfterLag(t *testing.T) {
	long.Medium(t)
	for _, path := range pagePaths {
		t.Run(path.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newPageCluster(t, path, store.MaxPageBytes)
				c.Network.RateAll(1_000_000)
				ctx, cancel := context.WithCancel(t.Context())
				var transfer sync.WaitGroup
				defer transfer.Wait()
				defer cancel()
				transfer.Go(func() {
					for ctx.Err() == nil {
						if _, err := c.call(ctx, protocol.OpSnapshot); ctx.Err() == nil && !assert.NoError(t, err) {
							return
						}
					}
				})
				requireFastCalls := func() {
					t.Helper()
					for range 50 {
						took, err := c.call(ctx, protocol.OpPing)
						require.NoError(t, err)
						require.Less(t, took, 300*time.Millisecond)
						time.Sleep(100 * time.Millisecond)
					}
				}
				requireFastCalls()

				c.scheduler.SetLimit(100 * time.Millisecond)
				time.Sleep(10 * time.Second)
				c.scheduler.SetLimit(0)
				time.Sleep(4 * time.Second) // The lag counts for a second, and the queues have to drain.
				requireFastCalls()
			})
		})
	}
}
