package network

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// stuckRequest is a request whose handler ignores its context; see blockHandlers.
var stuckRequest = mux.Request{Op: 250}

// blockHandlers makes the handlers of stuckRequest on a node block until release is called.
func blockHandlers(t *testing.T, n clustertest.Internals) (release func()) {
	released, release := context.WithCancel(t.Context())
	synctest.Wait()
	serve := n.Peers.Inbound.Handler().Serve
	n.ReplaceServe(func(
		ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
	) mux.Reply {
		if req.Op == stuckRequest.Op {
			<-released.Done()
		}
		return serve(ctx, from, req, progress)
	})
	return release
}

// TestWaitTellsSlowFromSilent checks that a stuck handler ends a call at its limit, and
// a silent peer much earlier, both directly and through a relay.
func TestWaitTellsSlowFromSilent(t *testing.T) {
	long.Medium(t)
	for _, link := range []slowLink{
		{name: "direct"}, {name: "distant", roundTrip: 200 * time.Millisecond}, {name: "relayed", relayed: true},
	} {
		t.Run(link.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 1)
				to := clustertest.InternalsOf(c.Nodes[0])
				blockHandlers(t, to)
				c.StartTogether(1, 2)
				c.WaitAgree()
				pool := clustertest.InternalsOf(c.Nodes[1]).Peers
				m := to.Local.Self()
				link.apply(c)
				if link.relayed {
					pool.CheckLink(m)
					time.Sleep(time.Second)
				}
				call := func(want error) time.Duration {
					return clustertest.Elapsed(func() {
						require.ErrorIs(t, clustertest.Err(pool.Call(t.Context(), m, stuckRequest, pool.Brief())), want)
					})
				}
				require.InDelta(t, 3*time.Second+2*link.roundTrip, call(peer.ErrNoReply), float64(20*time.Millisecond))
				require.True(t, pool.Healthy(m))
				c.Pause(0)
				defer c.Resume(0)
				require.Less(t, call(peer.ErrSilent), 300*time.Millisecond+2*link.roundTrip)
				require.False(t, pool.Healthy(m))
			})
		})
	}
}

// TestClosedConnectionsCountUntilHandlersReturn checks that reconnecting does not let
// a peer start an unlimited number of handlers.
func TestClosedConnectionsCountUntilHandlersReturn(t *testing.T) {
	for name, limit := range map[string]int{"per peer": peer.MaxPerPeer, "total": 2} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 1)
				to := clustertest.InternalsOf(c.Nodes[0])
				release := blockHandlers(t, to)
				if name == "total" {
					to.SetMaxInbound(limit)
				}
				cfg := clustertest.ListenAt(t, c.Network, "10.9.9.9:7600", peercache.Config{})
				pool := clustertest.InternalsOf(clustertest.StartNode(t, cfg)).Peers
				call := func() error {
					defer time.Sleep(time.Second)
					defer pool.Disconnect()
					return clustertest.Err(pool.Call(t.Context(), to.Local.Self(), stuckRequest, pool.Brief()))
				}
				started := 0
				for range 3 * limit {
					if errors.Is(call(), peer.ErrNoReply) {
						started++
					}
				}
				require.Positive(t, started)
				require.LessOrEqual(t, started, limit)
				release()
				synctest.Wait()
				require.NoError(t, call())
			})
		})
	}
}

// A deafConn discards incoming data once deaf is set, like a half-open connection.
type deafConn struct {
	net.Conn
	deaf *atomic.Bool
	read int
}

func (c *deafConn) Read(b []byte) (int, error) {
	for {
		n, err := c.Conn.Read(b)
		// Only the bulk connection receives this much data.
		c.read += n
		if err != nil || !c.deaf.Load() || !peer.IsBulk(c.read) {
			return n, err
		}
	}
}

// TestLargeReadLeavesHalfOpenConnection checks that answers to pings do not keep a read
// waiting on a bulk connection that has failed.
func TestLargeReadLeavesHalfOpenConnection(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var deaf atomic.Bool
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			dial := cfg.DialContext
			cfg.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
				conn, err := dial(ctx, network, addr)
				if err == nil && i == 2 && addr == "10.0.0.1:7600" {
					conn = &deafConn{Conn: conn, deaf: &deaf}
				}
				return conn, err
			}
		})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		value := clustertest.LargeValue(1<<20, 1)
		for _, key := range clustertest.KeysOf(c, 2, 0, 1) {
			require.NoError(t, all[0].Set(t.Context(), key, value))
			time.Sleep(time.Second)
			require.Less(t, clustertest.Elapsed(func() {
				clustertest.RequireAll(t, key, value, all[2])
			}), 600*time.Millisecond)
			deaf.Store(true)
		}
	})
}
