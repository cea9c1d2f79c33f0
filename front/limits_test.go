package front_test

// This file tests the limits that SECURITY.md promises, on each protocol.

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const (
	basicAuth = "Authorization: Basic OnB3" // the password "pw"
	rejection = "ERROR Too many open connections"
)

// A fixture is a server on a cluster of one node.
type fixture struct {
	*front.Server
	t       *testing.T
	cluster *peercachetest.Cluster
}

// withFront runs test as a subtest in virtual time. change may be nil.
func withFront(t *testing.T, name string, change func(*front.Server), test func(*testing.T, fixture)) {
	if change == nil {
		change = func(*front.Server) {}
	}
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 1)
			defer time.Sleep(time.Second) // net/http lingers before it closes a connection
			test(t, fixture{startFronts(t, c, change)[0], t, c})
		})
	})
}

// send sends text on a new connection, and waits until the server is blocked.
func (f fixture) send(text string) *client {
	c := dial(f.t, f.cluster, 0)
	go io.Copy(c.Conn, struct{ io.Reader }{strings.NewReader(text)}) // in small pieces
	synctest.Wait()
	return c
}

// ask sends text on a new connection and returns the replies.
func (f fixture) ask(text string) string {
	c := f.send(text)
	defer synctest.Wait()
	defer c.Close()
	replies, _ := c.drain()
	return replies
}

func (f fixture) store(key string, size int) {
	require.NoError(f.t, f.Cache.Set(f.t.Context(), key, front.Item{Value: make([]byte, size)}))
}

// drain returns the available replies, and reports whether c is still open.
func (c *client) drain() (replies string, open bool) {
	c.SetReadDeadline(time.Now().Add(time.Millisecond))
	b, err := io.ReadAll(c.lines)
	return string(b), errors.Is(err, os.ErrDeadlineExceeded)
}

func (c *client) isOpen() bool { _, open := c.drain(); return open }

// httpHead returns the header of a request such as "GET /".
func httpHead(request string, fields ...string) string {
	return request + " HTTP/1.1\r\n" + strings.Join(append(fields, "Host: localhost"), "\r\n") + "\r\n\r\n"
}

func httpWithBody(request, body string) string {
	return httpHead(request, fmt.Sprint("Content-Length: ", len(body))) + body
}

func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // The second collection empties sync.Pools.
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// reads returns requests for the value of the key "a".
func reads() map[string]string {
	return map[string]string{
		"get":       "get a\r\n",
		"gets":      "gets a\r\n",
		"gat":       "gat 0 a\r\n",
		"mg":        "mg a v\r\n",
		"GET":       "GET a\r\n",
		"MGET":      "MGET a\r\n",
		"MULTI":     "MULTI\r\nGET a\r\nEXEC\r\n",
		"script":    "EVAL \"return redis.call('get', KEYS[1])\" 1 a\r\n",
		"HTTP":      httpHead("GET /v1/keys/a"),
		"HTTP mget": httpWithBody("POST /v1/mget", `{"keys": ["a"]}`),
	}
}

// writes returns requests that store size bytes under the key "a".
func writes(size int) map[string]string {
	v := strings.Repeat("x", size)
	return map[string]string{
		"set":    fmt.Sprintf("set a 0 0 %d\r\n%s\r\n", size, v),
		"ms":     fmt.Sprintf("ms a %d\r\n%s\r\n", size, v),
		"SET":    encode("SET", "a", v) + "\r\n",
		"MULTI":  "MULTI\r\n" + encode("SET", "a", v) + "\r\nEXEC\r\n",
		"script": encode("EVAL", "return redis.call('set', KEYS[1], ARGV[1]..'x')", "1", "a", v[1:]) + "\r\n",
		"HTTP":   httpWithBody("PUT /v1/keys/a", v),
		"HTTP chunked": httpHead("PUT /v1/keys/a", "Transfer-Encoding: chunked") +
			fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", size, v),
	}
}

func TestStalledRequests(t *testing.T) {
	long.Medium(t)
	const body = "Content-Length: 10"
	for name, request := range map[string]string{
		"first word":        "se",
		"set":               "set a 0 0 4\r\nu pw\r\nset a 0 0 10\r\nx",
		"ms":                "set a 0 0 4\r\nu pw\r\nms a 10\r\nx",
		"Redis":             "AUTH pw\r\n*2\r\n$3\r\nGET\r\n",
		"MULTI":             "AUTH pw\r\nMULTI\r\n*2\r\n",
		"HTTP, no password": httpHead("PUT /v1/keys/a", body),
		"HTTP OPTIONS":      httpHead("OPTIONS *", body),
		"HTTP Expect":       httpHead("GET /") + httpHead("PUT /", body, "Expect: x"),
		"HTTP PUT":          httpHead("PUT /v1/keys/a", basicAuth, "Content-Length: 8000000"),
		"HTTP chunked":      httpHead("POST /v1/mget", basicAuth, "Transfer-Encoding: chunked"),
		"HTTP GET":          httpHead("GET /v1/keys/a", basicAuth, body),
		"HTTP live page":    httpHead("GET /?live", basicAuth, body),
	} {
		change := func(s *front.Server) {
			s.Password = "pw"
			s.MaxConns = 1
		}
		withFront(t, name, change, func(t *testing.T, f fixture) {
			c := f.send(request)
			time.Sleep(29 * time.Second)
			require.True(t, c.isOpen())
			time.Sleep(3 * time.Second)
			require.False(t, c.isOpen())

			f.send(request)
			time.Sleep(9 * time.Second)
			require.Contains(t, f.ask(""), rejection)
			time.Sleep(2 * time.Second)
			require.Equal(t, "+OK\r\n", f.ask("AUTH pw\r\n"))
		})
	}
	withFront(t, "HTTP header", nil, func(t *testing.T, f fixture) {
		first := f.send("GET / HTTP/1.1\r\n")
		second := f.send(httpHead("GET /"))
		io.WriteString(second, "G")
		time.Sleep(32 * time.Second)
		require.False(t, first.isOpen())
		require.False(t, second.isOpen())
	})
}

func TestStalledReplies(t *testing.T) {
	long.Medium(t)
	requests := reads()
	requests["small HTTP replies"] = strings.Repeat(httpHead("GET /"), 1000)
	for name, request := range requests {
		withFront(t, name, func(s *front.Server) { s.MaxConns = 1 }, func(t *testing.T, f fixture) {
			f.store("a", 1<<20)
			f.send(request)
			time.Sleep(29 * time.Second)
			require.Contains(t, f.ask(""), rejection)
			time.Sleep(3 * time.Second)
			require.Equal(t, "+PONG\r\n", f.ask("PING\r\n"))
		})
	}
}

// withSlowLoader makes a server load missing keys, and serve one connection.
func withSlowLoader(t *testing.T, delay time.Duration) func(*front.Server) {
	return func(s *front.Server) {
		s.ReadThrough = true
		s.MaxConns = 1
		withOptions(t, peercache.Options[front.Item]{Load: func(ctx context.Context, _ string) (front.Item, error) {
			task.Sleep(ctx, delay)
			return front.Item{}, ctx.Err()
		}})(s)
	}
}

func TestLongHTTPRequestsAreNotStalled(t *testing.T) {
	long.Medium(t)
	withFront(t, "live page", func(s *front.Server) { s.MaxConns = 1 }, func(t *testing.T, f fixture) {
		c := f.send(httpHead("GET /?live"))
		for range 8 {
			time.Sleep(5 * time.Second)
			require.Contains(t, f.ask(""), rejection)
			events, _ := c.drain()
			require.Contains(t, events, "event: done")
		}
	})
	withFront(t, "slow upload", nil, func(t *testing.T, f fixture) {
		c := f.send(httpHead("PUT /v1/keys/a", "Content-Length: 2000000"))
		for range 2 {
			time.Sleep(20 * time.Second)
			c.Write(make([]byte, 1_000_000))
		}
		reply, _ := c.drain()
		require.Contains(t, reply, "204 No Content")
	})
	for _, name := range []string{"HTTP", "HTTP mget"} {
		withFront(t, "slow loader, "+name, withSlowLoader(t, 15*time.Second), func(t *testing.T, f fixture) {
			c := f.send(reads()[name])
			time.Sleep(12 * time.Second)
			require.Contains(t, f.ask(""), rejection)
			requireReply(t, c, "HTTP/1.1 200 OK", "")
		})
	}
}

func TestIdleConnectionsOfEachProtocol(t *testing.T) {
	long.Medium(t)
	for _, name := range []string{"get", "mg", "GET", "HTTP"} {
		request := reads()[name]
		withFront(t, name, func(s *front.Server) { s.MaxConns = 1 }, func(t *testing.T, f fixture) {
			c := f.send(request)
			time.Sleep(2 * time.Minute)
			require.True(t, c.isOpen())
			f.send("")
			require.Equal(t, name != "HTTP", c.isOpen(), "only HTTP connections are replaced")
		})
		timeout := func(s *front.Server) { s.IdleTimeout = time.Minute }
		withFront(t, name+", IdleTimeout", timeout, func(t *testing.T, f fixture) {
			c := f.send(request)
			time.Sleep(59 * time.Second)
			require.True(t, c.isOpen())
			time.Sleep(3 * time.Second)
			require.False(t, c.isOpen())
		})
	}
}

// TestClientsWithoutPassword checks that such clients can neither read nor write,
// and cannot keep other clients out by staying active.
func TestClientsWithoutPassword(t *testing.T) {
	change := func(s *front.Server) {
		s.Password = "pw"
		s.MaxConns = 1
	}
	others := map[string]string{
		"status page":    httpHead("GET /?live"),
		"wrong password": httpHead("GET /v1/keys/a", "Authorization: Basic Onh4"),
	}
	for _, requests := range []map[string]string{reads(), writes(1), others} {
		for name, request := range requests {
			withFront(t, name, change, func(t *testing.T, f fixture) {
				c := f.send("")
				for range 3 {
					io.WriteString(c, request)
					reply, _ := c.drain()
					require.Regexp(t, "^(CLIENT_ERROR .*authenticat|-NOAUTH|HTTP/1.1 401)", reply)
					time.Sleep(4 * time.Second)
				}
				require.Equal(t, "+OK\r\n:0\r\n", f.ask("AUTH pw\r\nEXISTS a\r\n"))
			})
		}
	}
	for _, request := range []string{"AUTH pw\r\n", "set a 0 0 4\r\nu pw\r\n", httpHead("GET /?live", basicAuth)} {
		withFront(t, "with password", change, func(t *testing.T, f fixture) {
			f.send(request)
			time.Sleep(11 * time.Second)
			require.Contains(t, f.ask(""), rejection)
		})
	}
}

func TestSizesBeforeAuthentication(t *testing.T) {
	withFront(t, "", func(s *front.Server) { s.Password = "pw" }, func(t *testing.T, f fixture) {
		pad := func(start string, size int) string { return start + strings.Repeat("1", size-len(start)) }
		check := func(open bool, request string) {
			assert.Equal(t, open, f.send(request).isOpen(), "%d bytes: %.30q", len(request), request)
		}
		for _, start := range []string{"get ", "mg ", "GET ", "AUTH "} {
			check(true, pad(start, 2048)+"\r\n")
			check(false, pad(start, 2049)+"\r\n")
			check(false, pad(start, 60_000))
		}
		check(false, pad("*", 2100))
		check(false, pad("*1\r\n$", 2100))
		check(false, pad("GET /", 8200))
		check(false, pad("x", 8200))
		check(true, "AUTH pw\r\n"+pad("ECHO ", 60_000)+"\r\n")
		check(false, "AUTH pw\r\nRESET\r\n"+pad("ECHO ", 2100))
		largest := "$16384\r\n" + pad("", 16384) + "\r\n"
		check(true, "*10\r\n"+largest+largest+strings.Repeat("$1\r\nx\r\n", 8))
		check(false, "*3\r\n"+largest+largest+"$16384\r\n")
		check(false, "*11\r\n")
		check(false, "*1\r\n$16385\r\n")
		assert.Contains(t, f.ask(httpHead("GET /", pad("A: ", 15<<10))), "HTTP/1.1 401")
		assert.Contains(t, f.ask(httpHead("GET /", pad("A: ", 24<<10))), "HTTP/1.1 431")
	})
}

func TestHostHeader(t *testing.T) {
	for name, change := range map[string]func(*front.Server){
		"default":  func(*front.Server) {},
		"Insecure": func(s *front.Server) { s.Insecure = true },
		"Password": func(s *front.Server) { s.Password = "pw" },
	} {
		withFront(t, name, nil, func(t *testing.T, f fixture) {
			s := &front.Server{Cache: f.Cache}
			host := f.cluster.Network.Host("127.0.0.1")
			change(s)
			ln, err := host.Listen("127.0.0.1:80")
			require.NoError(t, err)
			go s.Serve(ln)
			defer s.Close()
			for header, local := range map[string]bool{
				"localhost": true, "a.localhost:80": true, "10.0.0.1": true, "[::1]:80": true,
				"example.com": false, "localhost.example.com": false, "127.0.0.1.example.com": false,
			} {
				for _, request := range []string{"GET /", "PUT /v1/keys/a", "POST /v1/mget", "OPTIONS *"} {
					c, err := host.DialContext(t.Context(), "tcp", "127.0.0.1:80")
					require.NoError(t, err)
					fmt.Fprintf(c, "%s HTTP/1.1\r\nHost: %s\r\n%s\r\n\r\n", request, header, basicAuth)
					reply, err := http.ReadResponse(bufio.NewReader(c), nil)
					require.NoError(t, err)
					reply.Body.Close()
					refused := reply.StatusCode == http.StatusMisdirectedRequest
					require.Equal(t, name == "default" && !local, refused, "%s, %s", request, header)
				}
			}
		})
	}
}

func TestDisabledHTTPClosesConnection(t *testing.T) {
	for _, protocols := range []front.Protocol{front.Memcached, front.RESP, front.Memcached | front.RESP} {
		for _, password := range []string{"", "pw"} {
			change := func(s *front.Server) {
				s.Protocols = protocols
				s.Password = password
			}
			withFront(t, fmt.Sprint(protocols, password), change, func(t *testing.T, f fixture) {
				for _, method := range []string{"GET", "POST", "PUT", "OPTIONS", "PROPFIND"} {
					assert.False(t, f.send(method+" / HTTP/1.0\r\n\r\n").isOpen(), method)
				}
			})
		}
	}
}

func TestTLSIsRequiredOnEachProtocol(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		ca := clustertest.NewAuthority(t)
		f := fixture{startFronts(t, c, func(s *front.Server) { s.TLS = ca.OneWay(t, c.Host(0)) })[0], t, c}
		for name, reply := range map[string]string{"get": "END", "GET": "$-1", "HTTP": "HTTP/1.1 404 Not Found"} {
			require.False(t, f.send(reads()[name]).isOpen())
			nc := tls.Client(dial(t, c, 0).Conn, &tls.Config{RootCAs: ca.Pool(), ServerName: c.Host(0)})
			requireReply(t, &client{nc, bufio.NewReader(nc)}, reply, "%s", reads()[name])
		}
		silent := f.send("")
		time.Sleep(11 * time.Second)
		require.False(t, silent.isOpen())
	})
}

func TestDefaultLimits(t *testing.T) {
	withFront(t, "", nil, func(t *testing.T, f fixture) {
		require.Contains(t, f.ask("CONFIG GET maxclients\r\n"), "\n4096\r")
		require.Contains(t, f.ask("SETRANGE a 16777215 x\r\n"), "maximum allowed size of 16777215 bytes")
		require.Contains(t, f.ask(httpHead("PUT /v1/keys/a", "Content-Length: 16777216")), "limit is 16777215")
		require.Contains(t, f.ask("set a 0 0 1048577\r\n"), "too large")
		require.Contains(t, f.ask("ms a 1048577\r\n"), "too large")
		require.Empty(t, f.ask("set a 0 0 1048576\r\n"))
	})
}

func TestMaxValueBytesOfEachProtocol(t *testing.T) {
	long.Medium(t)
	const limit = 100_000
	change := func(s *front.Server) { s.MaxValueBytes = limit }
	for name, tooLarge := range writes(limit + 1) {
		withFront(t, name, change, func(t *testing.T, f fixture) {
			reply, open := f.send(tooLarge).drain()
			require.Regexp(t, "(?i)too ?large", reply)
			require.True(t, open || strings.HasPrefix(name, "HTTP"))
			require.Equal(t, ":0\r\n", f.ask("STRLEN a\r\n"))
			f.ask(writes(limit)[name])
			for _, grow := range []string{"append a 0 0 1\r\nx\r\n", "ms a 1 MA\r\nx\r\n", "APPEND a x\r\n"} {
				f.ask(grow)
				require.Equal(t, ":100000\r\n", f.ask("STRLEN a\r\n"), grow)
			}
		})
	}
}

// TestConnectionsHoldNoValues checks that a value takes no memory before it has
// arrived or after its request has finished.
func TestConnectionsHoldNoValues(t *testing.T) {
	long.Medium(t)
	const size, clients = 1 << 20, 8
	requests := writes(size)
	requests["SETNAME"] = encode("CLIENT", "SETNAME", strings.Repeat("x", size)) + "\r\n"
	for name, request := range requests {
		withFront(t, name, nil, func(t *testing.T, f fixture) {
			f.ask(request)
			before := liveHeap()
			for range clients {
				f.send(request[:200])
				f.send(request)
			}
			require.Less(t, liveHeap()-before, int64(clients*size/2))
		})
	}
}

// requireWithinBudget sends a request from 80 clients that read no replies.
func requireWithinBudget(t *testing.T, f fixture, request string) {
	before := liveHeap()
	for range 80 {
		f.send(request)
	}
	held := (liveHeap() - before) >> 20
	t.Logf("%d MiB held", held)
	assert.Less(t, held, int64(256+48)) // the network has buffers too
	require.Equal(t, "+PONG\r\n", f.ask("PING\r\n"))
	time.Sleep(2 * time.Minute)
	f.store("a", 8<<20)
	require.Greater(t, len(f.ask("GET a\r\n")), 8<<20, "the budget should be free again")
}

func TestUnreadRepliesStayWithinBudget(t *testing.T) {
	long.Test(t)
	for name, request := range map[string]string{
		"HTTP":      reads()["HTTP"],
		"HTTP mget": reads()["HTTP mget"],
		"script":    reads()["script"],
		"gets":      "gets 0 1 2 3 4 5 6 7\r\n",
		"GETRANGE":  "MULTI\r\nSTRLEN a\r\nGETRANGE a 0 500000\r\nEXEC\r\n",
	} {
		withFront(t, name, nil, func(t *testing.T, f fixture) {
			f.store("a", 8<<20)
			for i := range 8 {
				f.store(fmt.Sprint(i), 1<<20)
			}
			requireWithinBudget(t, f, request)
		})
	}
}

func TestUnfinishedRequestsStayWithinBudget(t *testing.T) {
	long.Test(t)
	requests := writes(7 << 20)
	for _, name := range []string{"set", "MULTI", "HTTP"} {
		request := requests[name]
		change := func(s *front.Server) { s.MaxValueBytes = 8 << 20 }
		withFront(t, name, change, func(t *testing.T, f fixture) {
			requireWithinBudget(t, f, request[:len(request)-4])
		})
	}
}

// TestExhaustedBudget checks that no protocol holds a large request or reply without
// space in the budget, and that plain reads wait for space.
func TestExhaustedBudget(t *testing.T) {
	withFront(t, "", nil, func(t *testing.T, f fixture) {
		const size = 100_000
		f.store("a", size)
		var uploads []*client
		for range 32 { // An HTTP upload reserves its declared size.
			head := httpHead("PUT /v1/keys/b", "Content-Length: 8388608")
			uploads = append(uploads, f.send(head+strings.Repeat("x", size)))
		}
		var wg sync.WaitGroup
		f.store("s", size/10)
		requests := reads()
		requests["small values"] = "get s s s s s s s s s s\r\n"
		requests["script table"] = "EVAL \"local s=('x'):rep(9999) return {s,s,s,s,s,s,s,s}\" 0\r\n"
		requests["script status"] = "EVAL \"return {ok=('x'):rep(99999)}\" 0\r\n"
		for name, request := range writes(size) {
			requests["write, "+name] = request
		}
		for name, request := range requests {
			c := f.send(request)
			wg.Go(func() {
				time.Sleep(6 * time.Second)
				reply, open := c.drain()
				assert.Regexp(t, "SERVER_ERROR|-OOM|HTTP/1.1 503", reply[:min(len(reply), 100)], name)
				assert.True(t, open || strings.HasPrefix(name, "write"), name)
			})
		}
		wg.Wait()
		waiting := make(map[string]*client)
		for _, name := range []string{"get", "gets", "GET", "MGET", "HTTP", "HTTP mget"} {
			waiting[name] = f.send(reads()[name])
		}
		uploads[0].Close()
		for name, c := range waiting {
			reply, _ := c.drain()
			assert.Greater(t, len(reply), size, name)
		}
		f.store("a", 8<<20)
		require.Greater(t, len(f.ask("GET a\r\n")), 8<<20, "the replies should have released their space")
	})
}

// TestPipelineLargerThanBudget checks that neither a batch of reads nor the queue
// of replies makes a client's later requests fail.
func TestPipelineLargerThanBudget(t *testing.T) {
	long.Test(t)
	synctest.Test(t, func(t *testing.T) {
		const count, size = 40, 8 << 20
		c := peercachetest.NewCluster(t, 1)
		f := fixture{startFronts(t, c, withSlowLoader(t, time.Millisecond))[0], t, c}
		f.store("a", size)
		for _, request := range []string{"get a\r\n", "mg a v\r\n"} {
			// The slow first read makes the connection batch the other reads.
			conn := f.send("get slow\r\n" + strings.Repeat(request, count) + "quit\r\n")
			time.Sleep(10 * time.Second)
			n, err := io.Copy(io.Discard, conn)
			require.NoError(t, err)
			require.Greater(t, n, int64(count*size))
			synctest.Wait()
		}
	})
}

func TestHTTPMGetEncoding(t *testing.T) {
	withFront(t, "", nil, func(t *testing.T, f fixture) {
		f.store("a", 4)
		f.store(`b"`, 0)
		reply := f.ask(httpWithBody("POST /v1/mget", `{"keys": ["b\"", "a", "none", "a"]}`))
		require.Contains(t, reply, "\r\n"+`{"values":{"a":"AAAAAA==","b\"":""}}`+"\n")
	})
}

// TestScriptLimitsApply checks the limits that the server passes to the sandbox.
// Package script tests the sandbox itself.
func TestScriptLimitsApply(t *testing.T) {
	withFront(t, "", func(s *front.Server) { s.MaxValueBytes = 1 << 20 }, func(t *testing.T, f fixture) {
		for source, want := range map[string]string{
			"return os":                "nonexistent global",
			"return ('x'):rep(2^20+1)": "string size limit exceeded",
			"local t={} t[2e6]=1":      "memory limit exceeded",
		} {
			request := encode("EVAL", source, "0") + "\r\n"
			require.Contains(t, f.ask(request), want)
			require.Contains(t, f.ask("MULTI\r\n"+request+"EXEC\r\n"), want)
		}
	})
}
