package membership

import (
	"context"
	"flag"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

var scaleSizes = flag.String("scale", "", "comma-separated cluster `sizes` for TestScaleBenchmark")

// A meter counts the work that the members of a cluster do.
type meter struct {
	dials    atomic.Int64
	messages atomic.Int64 // writes and reads on dialed connections, so both directions
	tables   atomic.Int64 // routing table changes
	deaths   atomic.Int64 // members removed from a view
}

// install is a mutate function for peercachetest.NewCluster.
func (m *meter) install(_ int, cfg *peercache.Config) {
	dial := cfg.DialContext
	cfg.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		m.dials.Add(1)
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return meteredConn{conn, m}, nil
	}
	cfg.Events = &peercache.Events{
		TableChanged: func(peercache.TableChange) { m.tables.Add(1) },
		MemberLeft:   func(peercache.Member) { m.deaths.Add(1) },
	}
}

type meteredConn struct {
	net.Conn
	meter *meter
}

func (c meteredConn) Write(b []byte) (int, error) {
	c.meter.messages.Add(1)
	return c.Conn.Write(b)
}

func (c meteredConn) Read(b []byte) (int, error) {
	defer c.meter.messages.Add(1)
	return c.Conn.Read(b)
}

// startTogether starts a cluster whose members all start at the same moment and
// have all other members as seeds. It returns when they agree on a routing table.
func startTogether(t *testing.T, members int) (*peercachetest.Cluster, *meter) {
	m := new(meter)
	c := peercachetest.NewCluster(t, 0, m.install)
	c.Network.DelayAll(500 * time.Microsecond)
	c.StartTogether(clustertest.UpTo(members)...)
	c.WaitAgree()
	return c, m
}

// connections returns the number of open connections. It samples the network
// repeatedly, to leave out the short-lived connections of gossip's state exchanges.
func connections(c *peercachetest.Cluster) int {
	open := c.Network.Open()
	for range 20 {
		time.Sleep(7 * time.Millisecond)
		open = min(open, c.Network.Open())
	}
	return open
}

// TestScaleBenchmark reports how the work per member grows with the size of the
// cluster. It is a test and not a testing.B benchmark because it needs virtual
// time. Run it with, for example:
//
//	go test ./test/membership -run ScaleBenchmark -scale 25,50,100 -v -timeout 0
func TestScaleBenchmark(t *testing.T) {
	if *scaleSizes == "" {
		t.Skip("set -scale to run the benchmark")
	}
	fmt.Println("| members | until one table, s | dials | messages | tables | idle messages per s | " +
		"idle sockets | table build, ms |\n|---|---|---|---|---|---|---|---|")
	for field := range strings.SplitSeq(*scaleSizes, ",") {
		size, err := strconv.Atoi(field)
		require.NoError(t, err)
		build := timeTableBuild(size)
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			c, m := startTogether(t, size)
			took := time.Since(start)
			// The start includes the connections that are opened in the background.
			time.Sleep(3*time.Second + time.Duration(size)*25*time.Millisecond)
			perMember := func(total int64) int64 { return total / int64(size) }
			dials := m.dials.Load()
			messages := m.messages.Load()
			const idleSeconds = 4
			time.Sleep(idleSeconds * time.Second)
			idle := (m.messages.Load() - messages) / idleSeconds
			fmt.Printf("| %d | %.1f | %d | %d | %d | %d | %d | %.1f |\n",
				size, took.Seconds(), perMember(dials), perMember(messages), perMember(m.tables.Load()),
				perMember(idle), 2*connections(c)/size, build.Seconds()*1000)
			require.Zero(t, m.deaths.Load())
		})
	}
}

// timeTableBuild returns the average real time needed to build a routing table.
func timeTableBuild(size int) time.Duration {
	const rounds = 20
	members := make([]ring.Member, size)
	start := time.Now()
	for round := range rounds {
		for i := range members {
			members[i] = ring.Member{Incarnation: ring.Mix(uint64(round*size + i + 1)), Weight: 1}
		}
		ring.New(ring.Algorithm, 2, members)
	}
	return time.Since(start) / rounds
}

// TestCostOfManyMembers checks that the work of each member grows no faster than
// the cluster, for a simultaneous start, a mass failure and a mass pause.
func TestCostOfManyMembers(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const members, killed = 40, 12
		c, m := startTogether(t, members)
		time.Sleep(3 * time.Second)
		require.LessOrEqual(t, m.dials.Swap(0), int64(members*(members+25)), "dials for the start")
		require.LessOrEqual(t, m.tables.Load(), int64(members*8), "routing tables for the start")
		require.Equal(t, members*(members-1), connections(c), "one connection in each direction")

		for i := range members {
			c.Pause(i)
		}
		time.Sleep(10 * time.Second)
		for i := range members {
			c.Resume(i)
		}
		time.Sleep(5 * time.Second)
		c.WaitAgree()
		require.LessOrEqual(t, m.dials.Load(), int64(members*members*3), "dials after the pause")

		m.messages.Store(0)
		m.deaths.Store(0)
		for i := range killed {
			c.Kill(i)
		}
		require.Less(t, c.WaitAgree(), 3*time.Second)
		time.Sleep(time.Second)
		require.EqualValues(t, killed*(members-killed), m.deaths.Load(), "only killed members are removed")
		require.LessOrEqual(t, m.messages.Load(), int64((members-killed)*1600), "messages after the kills")
	})
}

// TestBulkConnectionsAreTemporary checks that a bulk connection stays open while it
// is in use, is closed when it is idle, and is opened again on demand.
func TestBulkConnectionsAreTemporary(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var m meter
		c := peercachetest.NewCluster(t, 2, m.install)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		value := clustertest.LargeValue(512<<10, 1)
		for range 2 {
			require.Equal(t, 2, connections(c))
			// Each write arrives at the moment at which the connection would close.
			for range 3 {
				require.NoError(t, all[0].Set(t.Context(), key, value))
				time.Sleep(peer.ExtraConnIdleTimeout)
			}
			require.NoError(t, all[0].Set(t.Context(), key, value))
			require.Equal(t, 3, connections(c))
			time.Sleep(peer.ExtraConnIdleTimeout + time.Second)
		}
		require.Zero(t, c.Nodes[0].Stats().Peers[0].Failures)
	})
}

// TestGossipBypassesRequestBacklog checks that gossip packets get a connection of
// their own while requests queue on a slow link, and that the connection is closed
// afterwards.
func TestGossipBypassesRequestBacklog(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var m meter
		c := peercachetest.NewCluster(t, 2, m.install)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		c.Network.RateAll(1 << 20)
		value := clustertest.LargeValue(60<<10, 1)
		end := time.Now().Add(8 * time.Second)
		var wg sync.WaitGroup
		for _, key := range clustertest.KeysOf(c, 16, 0, 1) {
			wg.Go(func() {
				for time.Now().Before(end) && !t.Failed() {
					if err := all[0].Set(t.Context(), key, value); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
		time.Sleep(3 * time.Second)
		require.Zero(t, m.deaths.Load())
		require.Equal(t, 3, connections(c))
		time.Sleep(peer.ExtraConnIdleTimeout)
		require.Equal(t, 2, connections(c))
	})
}

// TestResetsInLargeClusterAreNotExits checks that writes reach all replicas while
// a firewall resets the connections between two groups of members. One member
// still reaches both groups, and a random sample of members would miss it.
func TestResetsInLargeClusterAreNotExits(t *testing.T) {
	long.Medium(t)
	t.Run("14 members", func(t *testing.T) { testResetsAreNotExits(t, 14) })
	// This cluster has more members than a rate-limited relay search ever contacts.
	t.Run("44 members", func(t *testing.T) {
		long.Scale(t)
		testResetsAreNotExits(t, 44)
	})
}

func testResetsAreNotExits(t *testing.T, members int) {
	clustertest.Bubble(t, func(t *testing.T) {
		const keys = 100
		half := members / 2
		c, m := startTogether(t, members)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{DisableNearLeases: true})
		for k := range keys {
			require.NoError(t, all[0].Set(t.Context(), strconv.Itoa(k), "before"))
		}
		time.Sleep(2 * time.Second)
		for a := 1; a < half; a++ {
			for b := half; b < members; b++ {
				c.Network.Resets(c.Host(a), c.Host(b), true)
			}
		}
		var wg sync.WaitGroup
		for k := range keys {
			key := strconv.Itoa(k)
			owners := clustertest.OwnersOf(c, key)
			wg.Go(func() {
				assert.NoError(t, all[owners[0]].Set(t.Context(), key, "after"))
				got, _, err := all[owners[1]].Lookup(t.Context(), key)
				assert.NoError(t, err)
				assert.Equal(t, "after", got, "key with owners %v", owners)
			})
		}
		wg.Wait()
		require.Zero(t, m.deaths.Load())
	})
}
