package front_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const port = "11211"

// startFronts starts a Server for the cache "shared" on every node of c. Each
// function in change is applied to each Server before it starts.
func startFronts(t *testing.T, c *peercachetest.Cluster, change ...func(*front.Server)) []*front.Server {
	servers := make([]*front.Server, len(c.Nodes))
	for i, node := range c.Nodes {
		cache, err := peercache.New(node, "shared", peercache.Options[front.Item]{Codec: front.Codec{}})
		require.NoError(t, err)
		servers[i] = &front.Server{Cache: cache, Insecure: true}
		for _, f := range change {
			f(servers[i])
		}
		ln, err := c.Network.Host(c.Host(i)).Listen(c.Host(i) + ":" + port)
		require.NoError(t, err)
		go servers[i].Serve(ln)
		t.Cleanup(func() { servers[i].Close() })
	}
	return servers
}

// A client is a test connection that reads replies line by line.
type client struct {
	net.Conn
	lines *bufio.Reader
}

func dial(t *testing.T, c *peercachetest.Cluster, i int) *client {
	nc, err := c.Network.Host("192.168.0.1").DialContext(t.Context(), "tcp", c.Host(i)+":"+port)
	require.NoError(t, err)
	t.Cleanup(func() { nc.Close() })
	return &client{nc, bufio.NewReader(nc)}
}

// roundTrip sends a request and reads the given number of reply lines. It
// returns the lines joined by "|".
func (c *client) roundTrip(lines int, format string, args ...any) (string, error) {
	if _, err := fmt.Fprintf(c, format+"\r\n", args...); err != nil {
		return "", err
	}
	var all []string
	for range lines {
		line, err := c.lines.ReadString('\n')
		if err != nil {
			return strings.Join(all, "|"), err
		}
		all = append(all, strings.TrimSuffix(line, "\r\n"))
	}
	return strings.Join(all, "|"), nil
}

func requireReply(t *testing.T, c *client, want, format string, args ...any) {
	t.Helper()
	reply, err := c.roundTrip(strings.Count(want, "|")+1, format, args...)
	require.NoError(t, err)
	require.Equal(t, want, reply, fmt.Sprintf(format, args...))
}

func TestAllServersSeeSameData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		startFronts(t, c)
		for i := range 60 {
			requireReply(t, dial(t, c, i%3), "STORED", "set key-%d 7 0 2\r\n%02d", i, i)
		}
		for i := range 60 {
			requireReply(t, dial(t, c, (i+1)%3), fmt.Sprintf("VALUE key-%d 7 2|%02d|END", i, i), "get key-%d", i)
			requireReply(t, dial(t, c, (i+2)%3), fmt.Sprintf("$2|%02d", i), "GET key-%d", i)
		}
		all := "get"
		for i := range 60 {
			all += fmt.Sprint(" key-", i)
		}
		reply, err := dial(t, c, 0).roundTrip(121, "%s", all)
		require.NoError(t, err)
		require.Equal(t, 60, strings.Count(reply, "VALUE"))
		requireReply(t, dial(t, c, 1), ":60", "DBSIZE")
		c.Kill(0)
		for i := range 60 {
			requireReply(t, dial(t, c, 1+i%2), fmt.Sprintf("VALUE key-%d 7 2|%02d|END", i, i), "get key-%d", i)
		}
		requireReply(t, dial(t, c, 1), "OK", "flush_all")
		requireReply(t, dial(t, c, 2), ":0", "DBSIZE")
	})
}

// TestIncrIsAtomic increments one key concurrently through all members and
// checks that each increment is applied exactly once.
func TestIncrIsAtomic(t *testing.T) {
	long.Test(t)
	synctest.Test(t, func(t *testing.T) {
		const clients, steps = 8, 1250
		c := peercachetest.NewCluster(t, 3)
		startFronts(t, c)
		requireReply(t, dial(t, c, 0), "STORED", "set n 0 0 1\r\n0")
		var wg sync.WaitGroup
		for i := range clients {
			conn := dial(t, c, i%3)
			wg.Go(func() {
				for k := range steps {
					request := []string{"incr n 1", "INCR n", "ma n"}[i%3]
					if reply, err := conn.roundTrip(1, "%s", request); err != nil || isErrorReply(reply) {
						t.Errorf("step %d of client %d: %q %v", k, i, reply, err)
						return
					}
				}
			})
		}
		wg.Wait()
		requireReply(
			t,
			dial(t, c, 1),
			fmt.Sprintf("VALUE n 0 %d|%d|END", len(fmt.Sprint(clients*steps)), clients*steps),
			"get n",
		)
	})
}

// TestIncrWhilePrimaryIsKilled kills the primary of a key while clients are
// incrementing the key. Each acknowledged increment must be applied exactly
// once, and each failed increment at most once.
func TestIncrWhilePrimaryIsKilled(t *testing.T) {
	long.Test(t)
	synctest.Test(t, func(t *testing.T) {
		const clients, steps = 8, 250
		c := peercachetest.NewCluster(t, 4)
		c.Network.DelayAll(time.Millisecond)
		startFronts(t, c)
		key := ""
		for i := 0; key == ""; i++ {
			if name := fmt.Sprint("n-", i); c.Nodes[0].Owners("shared", name)[0].Name == c.Nodes[3].Self().Name {
				key = name
			}
		}
		requireReply(t, dial(t, c, 0), "STORED", "set %s 0 0 1\r\n0", key)
		var acked, unknown atomic.Int64
		var wg sync.WaitGroup
		for i := range clients {
			conn := dial(t, c, i%3)
			wg.Go(func() {
				for range steps {
					reply, err := conn.roundTrip(1, "incr %s 1", key)
					if err != nil {
						t.Error(err)
						return
					}
					if strings.HasPrefix(reply, "SERVER_ERROR") {
						unknown.Add(1)
					} else if acked.Add(1) == clients*steps/2 {
						c.Kill(3)
					}
				}
			})
		}
		wg.Wait()
		reply, err := dial(t, c, 1).roundTrip(2, "get %s", key)
		require.NoError(t, err)
		count, err := strconv.ParseInt(strings.Split(reply, "|")[1], 10, 64)
		require.NoError(t, err)
		require.GreaterOrEqual(t, count, acked.Load())
		require.LessOrEqual(t, count, acked.Load()+unknown.Load())
		require.LessOrEqual(t, unknown.Load(), int64(clients),
			"each client should have at most one request in flight when the primary is killed")
	})
}

// TestConcurrentCASHasOneWinner checks that at most one of two cas commands
// with the same CAS unique succeeds, even when a member is killed during the
// test.
func TestConcurrentCASHasOneWinner(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		c.Network.DelayAll(time.Millisecond)
		startFronts(t, c)
		rivals := []*client{dial(t, c, 0), dial(t, c, 1)}
		for round := range 100 {
			if round == 50 {
				c.Kill(3)
			}
			key := fmt.Sprint("key-", round)
			requireReply(t, rivals[0], "STORED", "set %s 0 0 1\r\n0", key)
			var uniques []string
			for _, rival := range rivals {
				reply, err := rival.roundTrip(3, "gets %s", key)
				require.NoError(t, err)
				uniques = append(uniques, strings.Fields(strings.Split(reply, "|")[0])[4])
			}
			require.Equal(t, uniques[0], uniques[1])
			var wins, unknown atomic.Int64
			var wg sync.WaitGroup
			for i, rival := range rivals {
				wg.Go(func() {
					reply, err := rival.roundTrip(1, "cas %s 0 0 1 %s\r\n%d", key, uniques[i], i+1)
					require.NoError(t, err)
					switch {
					case reply == "STORED":
						wins.Add(1)
					case strings.HasPrefix(reply, "SERVER_ERROR"):
						// The key's primary was killed during the request, so the outcome
						// is unknown.
						unknown.Add(1)
					default:
						require.Equal(t, "EXISTS", reply)
					}
				})
			}
			wg.Wait()
			require.LessOrEqual(t, wins.Load(), int64(1))
			require.Positive(t, wins.Load()+unknown.Load())
		}
	})
}

// TestOneClientWinsTheRecacheToken checks that exactly one client in the cluster wins
// the right to recache a missing item.
func TestOneClientWinsTheRecacheToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		startFronts(t, c)
		for round := range 20 {
			var winners atomic.Int64
			var wg sync.WaitGroup
			for i := range 12 {
				conn := dial(t, c, i%3)
				wg.Go(func() {
					reply, err := conn.roundTrip(2, "mg key-%d v N30", round)
					require.NoError(t, err)
					if strings.Contains(reply, " W") {
						winners.Add(1)
					} else {
						require.Equal(t, "VA 0 Z|", reply)
					}
				})
			}
			wg.Wait()
			require.EqualValues(t, 1, winners.Load())
		}
	})
}

func TestExpiration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		startFronts(t, c)
		a := dial(t, c, 0)
		b := dial(t, c, 1)
		requireReply(t, a, "STORED", "set a 0 60 1\r\n1")
		requireReply(t, b, "+OK", "SET b 1 EX 60")
		requireReply(t, a, "STORED", "set later 0 %d 1\r\n1", time.Now().Add(31*24*time.Hour).Unix())
		requireReply(t, b, "+OK", "SET n 1 EX 60")
		date := time.Now().UnixMilli() + 100_000
		requireReply(t, b, "+OK", "SET dated 1 PXAT %d", date)
		requireReply(t, b, fmt.Sprint(":", date), "PEXPIRETIME dated")
		for range 58 {
			time.Sleep(time.Second)
			_, err := b.roundTrip(1, "INCR n") // INCR must not extend the TTL
			require.NoError(t, err)
		}
		requireReply(t, a, "VALUE a 0 1|1|VALUE b 0 1|1|END", "get a b")
		requireReply(t, b, ":2", "TTL a")
		requireReply(t, a, "TOUCHED", "touch a 3600")
		time.Sleep(3 * time.Second)
		requireReply(t, a, "VALUE a 0 1|1|END", "get a b n")
		requireReply(t, b, ":-2", "PTTL b")
		// The expiration time was more than 30 days, so it was treated as a
		// Unix timestamp.
		requireReply(t, b, ":2678339", "TTL later")
	})
}

func TestIdleAndStalledConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c, func(s *front.Server) {
			s.MaxConns = 4
			s.IdleTimeout = 5 * time.Minute
		})
		isOpen := func(c *client) bool {
			c.SetReadDeadline(time.Now().Add(time.Millisecond))
			_, err := c.lines.ReadByte()
			timeout, ok := err.(net.Error)
			return ok && timeout.Timeout()
		}
		idle := dial(t, c, 0)
		half := dial(t, c, 0)
		requireReply(t, idle, "+PONG", "PING")
		_, err := fmt.Fprint(half, "set a 0 0 10\r\nhalf")
		require.NoError(t, err)
		time.Sleep(29 * time.Second)
		require.True(t, isOpen(half))
		time.Sleep(3 * time.Second)
		require.False(t, isOpen(half), "connection stalled in mid-request should be closed")
		require.True(t, isOpen(idle))
		time.Sleep(5 * time.Minute)
		require.False(t, isOpen(idle), "idle connection should be closed after IdleTimeout")

		all := []*client{dial(t, c, 0)} // this connection never makes a request
		for range 3 {
			conn := dial(t, c, 0)
			requireReply(t, conn, "+PONG", "PING")
			all = append(all, conn)
		}
		fifth := dial(t, c, 0)
		line, err := fifth.lines.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, "ERROR Too many open connections\r\n", line)
		time.Sleep(11 * time.Second)
		for _, conn := range all[1:] {
			requireReply(t, conn, "+PONG", "PING")
		}
		sixth := dial(t, c, 0)
		requireReply(t, sixth, "+PONG", "PING")
		require.False(t, isOpen(all[0]), "unused connection should be evicted")
		require.True(t, isOpen(all[1]))

		for range 12 { // Send one request a byte at a time without ever finishing it.
			_, err := fmt.Fprint(all[1], "x")
			require.NoError(t, err)
			time.Sleep(time.Second)
			for _, conn := range []*client{all[2], all[3], sixth} {
				requireReply(t, conn, "+PONG", "PING")
			}
		}
		requireReply(t, dial(t, c, 0), "+PONG", "PING")
		require.False(t, isOpen(all[1]))
		require.True(t, isOpen(all[3]))

		time.Sleep(time.Minute)
		line, err = dial(t, c, 0).lines.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, "ERROR Too many open connections\r\n", line, "idle clients must not be evicted")
	})
}

// TestManyIdleConnections checks that 10,000 idle connections use little memory
// and do not lock out active clients.
func TestManyIdleConnections(t *testing.T) {
	many := 10_000
	if !long.FullScale() {
		many = 2000 // the race detector supports at most 8,128 goroutines
	}
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		busy := dial(t, c, 0)
		requireReply(t, busy, "+PONG", "PING")
		heap := func() int64 {
			var m runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&m)
			return int64(m.HeapAlloc)
		}
		before := heap()
		for range many {
			dial(t, c, 0)
		}
		synctest.Wait()
		require.Less(t, heap()-before, int64(100<<20))
		for range 11 {
			requireReply(t, busy, "+PONG", "PING")
			time.Sleep(time.Second)
		}
		requireReply(t, dial(t, c, 0), "+PONG", "PING")
		requireReply(t, busy, "+PONG", "PING")
	})
}

func TestShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		server := startFronts(t, c, func(s *front.Server) {
			s.ReadThrough = true
		})[0]
		idle := dial(t, c, 0)
		busy := dial(t, c, 0)
		requireReply(t, idle, "+PONG", "PING")
		_, err := fmt.Fprint(busy, "set a 0 0 3\r\nab")
		require.NoError(t, err)
		synctest.Wait()
		ended := make(chan error, 1)
		go func() { ended <- server.Shutdown(context.Background()) }()
		time.Sleep(time.Second)
		_, err = idle.roundTrip(1, "PING")
		require.Error(t, err)
		_, err = fmt.Fprint(busy, "c\r\n")
		require.NoError(t, err)
		line, err := busy.lines.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, "STORED\r\n", line)
		require.NoError(t, <-ended)
		e, ok, err := server.Cache.LookupEntry(t.Context(), "a")
		require.NoError(t, err)
		require.True(t, ok)
		require.Equal(t, "abc", string(e.Value.Value))
		require.NoError(t, server.Close())

		again := &front.Server{Cache: server.Cache, Insecure: true}
		ln, err := c.Network.Host(c.Host(0)).Listen(c.Host(0) + ":" + port)
		require.NoError(t, err)
		go again.Serve(ln)
		_, err = fmt.Fprint(dial(t, c, 0), "set a 0 0 3\r\nab")
		require.NoError(t, err)
		synctest.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		require.ErrorIs(t, again.Shutdown(ctx), context.DeadlineExceeded)
	})
}

// TestDeepPipeline checks that a client can send all its requests before it
// reads the first reply.
func TestDeepPipeline(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		conn := dial(t, c, 0)
		const count, size = 20_000, 1000
		requireReply(t, conn, "STORED", "set a 0 0 %d\r\n%s", size, strings.Repeat("x", size))
		for range count {
			_, err := fmt.Fprint(conn, "get a\r\n")
			require.NoError(t, err)
		}
		for range count {
			head, err := conn.lines.ReadString('\n')
			require.NoError(t, err)
			require.Equal(t, "VALUE a 0 "+strconv.Itoa(size)+"\r\n", head)
			_, err = conn.lines.Discard(size + len("\r\nEND\r\n"))
			require.NoError(t, err)
		}
	})
}

// TestPipelinedGetsAreBatched checks that pipelined GET commands for keys on
// other members are fetched in batches.
func TestPipelinedGetsAreBatched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const count = 500
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		servers := startFronts(t, c)
		items := make(map[string]front.Item)
		for i := range count {
			items[fmt.Sprintf("key-%04d", i)] = front.Item{Value: []byte(fmt.Sprintf("%04d", i))}
		}
		require.NoError(t, servers[0].Cache.SetMany(t.Context(), items))
		c.Network.DelayAll(time.Millisecond)
		conn := dial(t, c, 0)
		requireReply(t, conn, "+PONG", "PING")
		var all, want strings.Builder
		for i := range count {
			if i%100 == 50 {
				all.WriteString("*2\r\n$3\r\nGET\r\n$4\r\nnone\r\n*1\r\n$4\r\nPING\r\n")
				want.WriteString("$-1\r\n+PONG\r\n")
			}
			fmt.Fprintf(&all, "*2\r\n$3\r\nGET\r\n$8\r\nkey-%04d\r\n", i)
			fmt.Fprintf(&want, "$4\r\n%04d\r\n", i)
		}
		start := time.Now()
		_, err := fmt.Fprint(conn, all.String())
		require.NoError(t, err)
		got := make([]byte, want.Len())
		_, err = io.ReadFull(conn.lines, got)
		require.NoError(t, err)
		require.Equal(t, want.String(), string(got))
		// Fetching the keys one at a time would take about 670 ms.
		require.Less(t, time.Since(start), 300*time.Millisecond)
	})
}

// TestPipelinedSetsAreBatched checks that pipelined writes share round trips, and
// that the replies and the stored values are the same as in sequential execution.
func TestPipelinedSetsAreBatched(t *testing.T) {
	long.Medium(t)
	// Each step is a request and its reply, in which # stands for a key.
	for name, steps := range map[string][][2]string{
		"Redis": {
			{"SET #a 1", "+OK"}, {"SETEX #b 100 1", "+OK"}, {"SET #a 2 EX 50", "+OK"}, {"PSETEX #c 9000 1", "+OK"},
			{"SET #d 1 EX 0", "-ERR invalid expire time in 'set' command"},
			{"SET #d 1", "+OK"}, {"SET #d 2 NX", "$-1"}, {"SET #e 1", "+OK"}, {"SET #e 2 PXAT 1", "+OK"},
			{"SET #f 1", "+OK"}, {"MGET #a #d #e #f", "*4|$1|2|$1|1|$-1|$1|1"}, {"TTL #a", ":50"}, {"TTL #b", ":100"},
		},
		"memcached": {
			{"set #a 0 0 1|1", "STORED"}, {"set #b 7 100 1 noreply|1", ""}, {"set #a 0 0 1|2", "STORED"},
			{"set #c x 0 1|1", "CLIENT_ERROR bad command line format"},
			{"set #c 0 0 1|1", "STORED"}, {"add #c 0 0 1|2", "NOT_STORED"},
			{"set #d 0 0 1|1", "STORED"}, {"set #d 0 -1 1|2", "STORED"}, {"set #e 0 0 1|1", "STORED"},
			{"get #a #b #d #e", "VALUE #a 0 1|2|VALUE #b 7 1|1|VALUE #e 0 1|1|END"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				startFronts(t, c)
				c.Network.DelayAll(time.Millisecond)
				conn := dial(t, c, 0)
				run := func(steps [][2]string, count int) {
					var text [2]strings.Builder
					for i := range count {
						expand := strings.NewReplacer("#", fmt.Sprint("key", i), "|", "\r\n")
						for _, step := range steps {
							for side, lines := range step {
								if lines != "" {
									text[side].WriteString(expand.Replace(lines + "|"))
								}
							}
						}
					}
					_, err := fmt.Fprint(conn, text[0].String())
					require.NoError(t, err)
					got := make([]byte, text[1].Len())
					_, err = io.ReadFull(conn.lines, got)
					require.NoError(t, err)
					require.Equal(t, text[1].String(), string(got))
				}
				if name == "Redis" {
					requireReply(t, conn, "+PONG", "PING")
				}
				run(steps, 40)
				start := time.Now()
				run(steps[:1], 500)
				// One write at a time would take more than a second.
				require.Less(t, time.Since(start), 100*time.Millisecond)
			})
		})
	}
}

func TestConnectionLimitErrorIsSentOverTLS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		ca := clustertest.NewAuthority(t)
		startFronts(t, c, func(s *front.Server) {
			s.MaxConns = 1
			s.TLS = ca.OneWay(t, c.Host(0))
		})
		dialTLS := func() *client {
			nc := tls.Client(dial(t, c, 0).Conn, &tls.Config{RootCAs: ca.Pool(), ServerName: c.Host(0)})
			return &client{nc, bufio.NewReader(nc)}
		}
		requireReply(t, dialTLS(), "END", "get k")
		line, err := dialTLS().lines.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, "ERROR Too many open connections\r\n", line)
	})
}

func TestGetAndTouchCountsAsAGet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		conn := dial(t, c, 0)
		requireReply(t, conn, "STORED", "set k 0 0 1\r\nv")
		requireReply(t, conn, "VALUE k 0 1|v|END", "gat 10 k missing")
		var stats []string
		line, err := conn.roundTrip(1, "stats")
		for ; err == nil && !strings.HasPrefix(line, "END"); line, err = conn.lines.ReadString('\n') {
			stats = append(stats, strings.TrimSpace(line))
		}
		require.NoError(t, err)
		require.Subset(t, stats, []string{"STAT cmd_get 2", "STAT get_hits 1", "STAT get_misses 1"})
	})
}

// isErrorReply reports whether reply is an error in the Redis or memcached protocol.
func isErrorReply(reply string) bool {
	return strings.HasPrefix(reply, "-") || strings.Contains(reply, "ERR")
}

// Values expire while the timers of a standalone node rest.
func TestExpirationOnRestingNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0)
		node := clustertest.StartNode(t, peercache.Config{})
		cache := clustertest.NewCache(t, node, peercache.Options[front.Item]{Codec: front.Codec{}})
		server := &front.Server{Cache: cache, Insecure: true}
		ln, err := c.Network.Host(c.Host(0)).Listen(c.Host(0) + ":" + port)
		require.NoError(t, err)
		go server.Serve(ln)
		defer server.Close()

		const redisGet = "*2\r\n$3\r\nGET\r\n$1\r\nk"
		requireReply(t, dial(t, c, 0), "STORED", "set k 0 3600 1\r\nv")
		time.Sleep(25 * time.Minute)
		requireReply(t, dial(t, c, 0), "VALUE k 0 1|v|END", "get k")
		time.Sleep(25 * time.Minute)
		requireReply(t, dial(t, c, 0), "$1|v", redisGet)
		time.Sleep(25 * time.Minute)
		requireReply(t, dial(t, c, 0), "$-1", redisGet)
		requireReply(t, dial(t, c, 0), "END", "get k")
	})
}
