package front_test

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const incrScript = `EVAL "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)" 1 n`

// inBothModes runs f with three fronts, once for each consistency mode.
func inBothModes(t *testing.T, f func(t *testing.T, c *peercachetest.Cluster)) {
	for _, mode := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		t.Run(mode.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
					cfg.Consensus = consensus.New(consensus.Options{MinMembers: 2})
				})
				startFronts(t, c, withOptions(t, peercache.Options[front.Item]{Consistency: mode}))
				require.NoError(t, c.Nodes[0].WaitReady(t.Context()))
				f(t, c)
			})
		})
	}
}

// withOptions makes a server use a cache named "custom" with the given options.
func withOptions(t *testing.T, opts peercache.Options[front.Item]) func(*front.Server) {
	opts.Codec = front.Codec{}
	return func(s *front.Server) {
		var err error
		s.Cache, err = peercache.New(s.Cache.Node(), "custom", opts)
		require.NoError(t, err)
	}
}

func requireErrorReply(t *testing.T, c *client, want, request string) {
	t.Helper()
	reply, err := c.roundTrip(1, "%s", request)
	require.NoError(t, err)
	require.Regexp(t, "^-.*"+want, reply)
}

// encode returns a request in the array format, without the final line break.
func encode(words ...string) string {
	request := fmt.Sprint("*", len(words))
	for _, w := range words {
		request += fmt.Sprintf("\r\n$%d\r\n%s", len(w), w)
	}
	return request
}

// TestDatabasesAndScriptsAreShared checks that databases and scripts outlive the
// only member whose clients have used them.
func TestDatabasesAndScriptsAreShared(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		const sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
		first := dial(t, c, 0)
		second := dial(t, c, 1)
		requireReply(t, first, "+OK|+OK|+OK", "SET a 0\nSELECT 1\nMSET a 1 b 1 c 1 d 1 e 1")
		requireReply(t, first, "$40|"+sha, `SCRIPT LOAD "return 1"`)
		c.Kill(0)
		time.Sleep(5 * time.Second)
		requireReply(t, second, "+OK|:5|$1|1|:1", "SELECT 1\nDBSIZE\nGET a\nEVALSHA %s 0", sha)
		requireReply(t, dial(t, c, 2), "VALUE a 0 1|0|END|OK", "get a b\r\nflush_all")
		requireReply(t, second, ":5", "DBSIZE")
		requireReply(t, dial(t, c, 2), "+OK", "FLUSHALL")
		requireReply(t, second, ":0", "DBSIZE")
	})
}

func TestRepeatedFlushAllocatesLittle(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		// In a new cluster, a Clear also goes to the previous owners of each shard.
		for _, age := range []time.Duration{0, 30 * time.Second} {
			time.Sleep(age)
			for _, flush := range []struct {
				request, reply string
				maxBytes       uint64
			}{
				{"FLUSHALL", "+OK", 20 << 20},
				{"FLUSHDB", "+OK", 2 << 20},
				{"SCRIPT FLUSH", "+OK", 2 << 20},
				{"flush_all", "OK", 2 << 20},
			} {
				conn := dial(t, c, 0)
				requireReply(t, conn, flush.reply, "%s", flush.request)
				synctest.Wait()
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				requireReply(t, conn, flush.reply, "%s", flush.request)
				runtime.ReadMemStats(&after)
				allocated := after.TotalAlloc - before.TotalAlloc
				require.LessOrEqual(t, allocated, flush.maxBytes, "%s after %v", flush.request, age)
			}
		}
	})
}

func TestScriptsAndTransactionsLoseNoIncrement(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		c.Network.DelayAll(100 * time.Microsecond)
		requireReply(t, dial(t, c, 0), "+OK", "SET n 0")
		increments := []func(*client){
			func(conn *client) { conn.roundTrip(1, incrScript) },
			func(conn *client) { conn.roundTrip(8, "MULTI\nINCRBY n 5\nINCR m\nDECRBY n 4\nEXEC") },
			func(conn *client) {
				for reply := "*-1"; strings.HasSuffix(reply, "*-1"); {
					reply, _ = conn.roundTrip(3, "WATCH n\nGET n")
					n, _ := strconv.Atoi(reply[strings.LastIndex(reply, "|")+1:])
					reply, _ = conn.roundTrip(3, "MULTI\nSET n %d\nEXEC", n+1)
				}
				conn.lines.ReadString('\n')
			},
		}
		var wg sync.WaitGroup
		for i := range 9 {
			conn := dial(t, c, i%3)
			wg.Go(func() {
				for range 20 {
					increments[i/3](conn)
				}
			})
		}
		wg.Wait()
		requireReply(t, dial(t, c, 1), "*2|$3|180|$2|60", "MGET n m")
	})
}

func TestReadsOfWatchedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		startFronts(t, c, withOptions(t, peercache.Options[front.Item]{NearTTL: time.Hour}))
		watcher := dial(t, c, 0)
		other := dial(t, c, 1)
		for key := range 20 { // The watcher has stale near copies of some of these keys.
			requireReply(t, other, "+OK", "SET %d old", key)
			for range 5 {
				requireReply(t, watcher, "$3|old", "GET %d", key)
			}
			requireReply(t, other, "+OK", "SET %d new", key)
			requireReply(t, watcher, "+OK|$3|new|+OK", "WATCH %d\nGET %[1]d\nUNWATCH", key)
		}
		// The key is absent at WATCH and at EXEC, but the watcher has seen a value.
		requireReply(t, watcher, "+OK", "WATCH k")
		requireReply(t, other, "+OK", "SET k 1")
		requireReply(t, watcher, "$1|1", "GET k")
		requireReply(t, other, ":1", "DEL k")
		requireReply(t, watcher, "+OK|+QUEUED|*-1", "MULTI\nSET k 2\nEXEC")
	})
}

func TestRefusedRequestsWriteNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		var log bytes.Buffer
		servers := startFronts(t, c, func(s *front.Server) { s.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
		conn := dial(t, c, 0)
		for _, block := range []string{
			"WATCH a\nMULTI\nSET b 1", "WATCH a b\nMULTI\nSET a 1",
			"WATCH a\nMULTI\nMSET a 1 b 1", "WATCH a\nMULTI\nFLUSHDB", "WATCH a\nMULTI\nSCRIPT FLUSH",
		} {
			requireReply(t, conn, "+OK|+OK|+QUEUED", "%s", block)
			requireErrorReply(t, conn, "EXECABORT", "EXEC")
		}
		for request, want := range map[string]string{
			"HSET h a 1":              "unknown command",
			"CLIENT TRACKING on":      "unknown subcommand",
			"EVAL return 2 {u}a {u}b": "UNSUPPORTED Scripts take one key",
		} {
			requireReply(t, conn, "+OK|+QUEUED", "MULTI\nSET a 1")
			requireErrorReply(t, conn, want, request)
			requireErrorReply(t, conn, "EXECABORT", "EXEC")
		}
		for statement, want := range map[string]string{
			"redis.pcall('hset', 'a', 1, 1)": "Unknown Redis command",
			"redis.pcall('set', 'b', 1)":     "UNSUPPORTED Scripts take one key",
			"redis.pcall('flushdb')":         "UNSUPPORTED Scripts take one key",
			"string.rep('x', 2e7)":           "ABORTED .*limit exceeded",
		} {
			requireErrorReply(t, conn, want, encode("EVAL", "redis.call('set', 'a', 1) "+statement, "1", "a"))
		}
		requireErrorReply(t, conn, "UNSUPPORTED Scripts take one key", `EVAL "redis.call('set', 'a', 1)" 0`)
		requireReply(t, conn, "+OK|+QUEUED|+QUEUED", "MULTI\nSET a 1\nEVAL \"redis.call('hlen', 'a')\" 1 a")
		requireErrorReply(t, conn, "UNSUPPORTED", "EXEC")
		requireReply(t, conn, "+OK"+strings.Repeat("|+QUEUED", 101),
			"MULTI\nSETRANGE a 1000000 x%s", strings.Repeat("\nGET a", 100))
		requireErrorReply(t, conn, "TOOLARGE", "EXEC")
		requireReply(t, conn, ":0", "DBSIZE")
		servers[0].Close()
		for _, message := range []string{"WATCH is not", "hashes", "DisableCache", "several keys", "KEYS[1]"} {
			require.Equal(t, 1, strings.Count(log.String(), message), message)
		}
	})
}

// TestOversizedValues checks that only unconditional writes delete the old value,
// whether the server or the node finds the new value too large.
func TestOversizedValues(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
			cfg.MaxBytes = 6 << 20
			cfg.MaxValueBytes = 2 << 20
		})
		startFronts(t, c)
		conn := dial(t, c, 0)
		requireReply(t, conn, "+OK|:1100000", "%s\r\nSTRLEN k", encode("SET", "k", strings.Repeat("x", 1_100_000)))
		for _, size := range []int{1_600_000, 2_200_000} {
			v := strings.Repeat("x", size)
			for length, requests := range map[string][][]string{
				":0": {
					{"SET", "k", v, "EX", "10"}, {"SET", "k", v, "KEEPTTL"}, {"SETEX", "k", "10", v},
					{"GETSET", "k", v}, {"MSET", "j", "1", "k", v},
				},
				":3": {{"SET", "k", v, "NX"}, {"SET", "k", v, "XX"}, {"SETNX", "k", v}, {"APPEND", "k", v}},
			} {
				for _, words := range requests {
					requireReply(t, conn, "+OK", "SET k old")
					requireErrorReply(t, conn, "TOOLARGE .*Config.MaxValueBytes", encode(words...))
					requireReply(t, conn, length, "STRLEN k")
				}
			}
			block := dial(t, c, 0)
			requireReply(t, block, "+OK|+OK", "SET k old\nMULTI")
			_, err := block.roundTrip(3, "%s\r\nEXPIRE k 10\nEXEC", encode("SET", "k", v))
			require.NoError(t, err)
			requireReply(t, conn, ":0", "STRLEN k")
		}
	})
}

func TestEqualExpiryIsNeitherGreaterNorLess(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		conns := []*client{dial(t, c, 0), dial(t, c, 1), dial(t, c, 2)}
		at := time.Now().Unix() + 1000
		writes := []struct{ requests, replies string }{
			{"SET k 1 EXAT %d", "+OK"},
			{"SET k 1\nEXPIREAT k %d", "+OK|:1"},
			{"SET k 1\nGETEX k PXAT %d000", "+OK|$1|1"},
			{"DEL k\nSET k 1 NX EXAT %d", ":1|+OK"},
			{"SET k 1 EXAT %d\nINCR k\nSET k 3 KEEPTTL", "+OK|:2|+OK"},
			{`EVAL "return redis.call('set', KEYS[1], 1, 'EXAT', %d)" 1 k`, "+OK"},
			{"MULTI\nSET k 1 EXAT %d\nAPPEND k 2\nEXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|:2"},
		}
		for _, delay := range []time.Duration{1300 * time.Microsecond, 40 * time.Millisecond} {
			c.Network.DelayAll(delay)
			for i, conn := range conns {
				other := conns[(i+1)%len(conns)]
				for _, write := range writes {
					requireReply(t, conn, write.replies, write.requests, at)
					requireReply(t, other, ":0|:0", "EXPIREAT k %d GT\nEXPIREAT k %[1]d LT", at)
					requireReply(t, other, ":0|:0", "PEXPIREAT k %d000 GT\nPEXPIREAT k %[1]d000 LT", at)
					requireReply(t, other, fmt.Sprintf(":%d000", at), "PEXPIRETIME k")
				}
				requireReply(t, conn, ":1|:1", "PEXPIREAT k %d001 GT\nEXPIREAT k %[1]d LT", at)
				requireReply(t, conn, ":1|:-1", "PERSIST k\nPEXPIRETIME k")
				requireReply(t, conn, ":1|:0|:1|:0", "EXPIRE k 10\nEXPIREAT k 1 GT\nEXPIREAT k 1 LT\nEXISTS k")
			}
		}
	})
}

func TestGoCodeReplacesAbsoluteExpiry(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		conn := dial(t, c, 0)
		other := dial(t, c, 1)
		cache, err := peercache.LookupCache[front.Item](c.Nodes[2], "custom")
		require.NoError(t, err)
		const ttl = time.Minute + 300*time.Millisecond
		keep := func(it front.Item, _ bool) (front.Item, error) { return it, nil }
		for _, extend := range []func() error{
			func() error { return cache.Touch(t.Context(), "k", ttl) },
			func() error {
				_, err := cache.Update(t.Context(), "k", keep, peercache.WithTTL(ttl))
				return err
			},
		} {
			at := time.Now().Add(time.Minute).UnixMilli()
			requireReply(t, conn, "+OK", "SET k 1 PXAT %d", at)
			require.NoError(t, extend())
			requireReply(t, other, ":0|:1", "PEXPIREAT k %d GT\nPEXPIREAT k %[1]d LT", at+100)
		}
	})
}

func TestExpiryBeyondMaxTTL(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		conn := dial(t, c, 0)
		other := dial(t, c, 1)
		for _, at := range []int64{6e9, 9999999999, 9e15} {
			requireReply(t, conn, fmt.Sprint("+OK|+QUEUED|+QUEUED|*2|+OK|:", at),
				"MULTI\nSET k 1 EXAT %d\nEXPIRETIME k\nEXEC", at)
			time.Sleep(5 * time.Second)
			requireReply(t, other, fmt.Sprint(":0|:0|:", at), "EXPIREAT k %d GT\nEXPIREAT k %[1]d LT\nEXPIRETIME k", at)
			requireReply(t, other, ":1|:1", "EXPIREAT k %d LT\nEXPIREAT k %d GT", at-1, at)
			requireReply(t, other, fmt.Sprint(":", int64(100*365*24*60*60)), "TTL k")
		}

		cache, err := peercache.LookupCache[front.Item](c.Nodes[2], "custom")
		require.NoError(t, err)
		require.NoError(t, cache.Set(t.Context(), "k", front.Item{}, peercache.WithExpiry(time.Unix(1<<62, 0))))
		requireReply(t, conn, ":9223372036854775807|:9223372036854776", "PEXPIRETIME k\nEXPIRETIME k")
	})
}

func TestMissingValueDoesNotDiscardTransaction(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		conn := dial(t, c, 0)
		for _, name := range []string{"mset", "msetnx"} {
			failure := "-ERR wrong number of arguments for '" + name + "' command"
			requireReply(t, conn, failure, "%s a 1 b", name)
			requireReply(t, conn, "+OK|+QUEUED|+QUEUED|*2|"+failure+"|+OK", "MULTI\n%s a 1 b\nSET c 1\nEXEC", name)
			requireReply(t, conn, ":0|:1", "EXISTS a b\nDEL c")
		}
	})
}

func TestInfoCountsKeysOfCluster(t *testing.T) {
	long.Medium(t)
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		conn := dial(t, c, 0)
		requireReply(t, conn, "+OK|:1|:2", "MSET a 1 b 1 c 1 d 1 e 1 f 1\nEXPIRE a 100\nDEL e f")
		requireReply(t, conn, "+OK|+OK", "SELECT 3\nSET a 1")
		reply, err := conn.roundTrip(9, "INFO memory keyspace")
		require.NoError(t, err)
		require.Regexp(t, `maxmemory:[1-9].*db0:keys=4,expires=1,avg_ttl=[1-9].*db3:keys=1,expires=0,`, reply)
	})
}

// readInfo returns the reply to an INFO command.
func readInfo(t *testing.T, conn *client) string {
	t.Helper()
	header, err := conn.roundTrip(1, "INFO")
	require.NoError(t, err)
	size, err := strconv.Atoi(strings.TrimPrefix(header, "$"))
	require.NoError(t, err)
	text := make([]byte, size+len("\r\n"))
	_, err = io.ReadFull(conn.lines, text)
	require.NoError(t, err)
	return string(text)
}

// TestInfoHasColumnsOfStat checks the fields that "redis-cli --stat" prints.
func TestInfoHasColumnsOfStat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		conn := dial(t, c, 0)
		words := []string{"MSET"}
		for key := range 3000 { // enough keys for the count to be reused
			words = append(words, strconv.Itoa(key), "v")
		}
		requireReply(t, conn, "+OK", "%s", encode(words...))
		info := readInfo(t, conn)
		for _, field := range []string{
			`db0:keys=3000,.*`,
			`used_memory:[1-9]\d*`,
			`connected_clients:1`,
			`blocked_clients:0`,
			`total_commands_processed:2`,
			`total_connections_received:1`,
		} {
			require.Regexp(t, "\n"+field+"\r\n", info)
		}

		requireReply(t, conn, ":1", "DEL 0")
		require.Contains(t, readInfo(t, conn), "db0:keys=3000,")
		time.Sleep(2 * time.Second)
		require.Contains(t, readInfo(t, conn), "db0:keys=2999,")
	})
}

func TestNoIdleTimeoutByDefault(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		conn := dial(t, c, 0)
		requireReply(t, conn, "END", "get a")
		time.Sleep(11 * time.Minute)
		requireReply(t, conn, "END", "get a")
	})
}

func TestQueryIsPartOfHTTPKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		keys := []string{"q", "q?", "q?x=1", "q?x=2", "q?x=1&y", "q?x=1%26y"}
		for i, key := range keys {
			requireReply(t, dial(t, c, 0), "HTTP/1.1 204 No Content",
				"PUT /v1/keys/%s HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n%d", key, i)
		}
		for i, key := range keys {
			requireReply(t, dial(t, c, 0), fmt.Sprint("$1|", i), "GET %s", key)
		}
	})
}

func TestTransactionResolvesScriptsInOrder(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *peercachetest.Cluster) {
		requireReply(t, dial(t, c, 0), "+OK|+QUEUED|+QUEUED|+QUEUED|*3|:1|:1|+OK",
			"MULTI\nEVAL 'return 1' 1 a\nEVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 b\nSCRIPT FLUSH\nEXEC")
	})
}

func TestDatabaseOfClientNodeInheritsMaxBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		node := c.StartClient(func(cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
		cache, err := peercache.New(node, "c", peercache.Options[front.Item]{Codec: front.Codec{}, MaxBytes: 32 << 20})
		require.NoError(t, err)
		startFronts(t, c, func(s *front.Server) { s.Cache = cache })
		requireReply(t, dial(t, c, 0), "+OK|+OK", "SELECT 1\nSET a 1")
		db, err := peercache.LookupCache[front.Item](node, "c/db1")
		require.NoError(t, err)
		require.EqualValues(t, 32<<20, db.Options().MaxBytes)
	})
}
