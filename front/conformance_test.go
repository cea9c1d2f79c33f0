package front

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/loopback"
)

var record = flag.Bool("front.record", false, "regenerate testdata from real memcached and Redis")

// An exchange is a request and its expected reply. Numbers chosen by the
// server, such as CAS uniques, are written as placeholders. A placeholder such
// as {a} in a reply matches any number, which is then substituted for {a} in
// later requests.
type exchange struct{ request, reply string }

// readExchanges parses a testdata file. Lines that start with ">" are requests,
// and lines that start with "<" are replies. Both use Go string escapes.
func readExchanges(t testing.TB, name string) (all []exchange) {
	file, err := os.Open(name)
	require.NoError(t, err)
	defer file.Close()
	for lines := bufio.NewScanner(file); lines.Scan(); {
		line := lines.Text()
		if len(line) < 2 || (line[0] != '>' && line[0] != '<') {
			continue
		}
		text, err := strconv.Unquote(`"` + line[2:] + `"`)
		require.NoError(t, err, line)
		if line[0] == '>' {
			all = append(all, exchange{request: text})
		} else {
			all[len(all)-1].reply = text
		}
	}
	return all
}

var placeholder = regexp.MustCompile(`\{([a-z]+)\}`)

// replay sends each request to addr and checks the reply. If onReply is not
// nil, replay passes the replies to onReply instead, and checks only those that
// contain placeholders.
func replay(t *testing.T, addr string, all []exchange, onReply func(reply string)) {
	captured := make(map[string]string)
	var c net.Conn
	defer func() { c.Close() }()
	for i, e := range all {
		if c == nil {
			var err error
			c, err = net.Dial("tcp", addr)
			require.NoError(t, err)
		}
		request := placeholder.ReplaceAllStringFunc(e.request, func(name string) string { return captured[name] })
		_, err := c.Write([]byte(request))
		require.NoError(t, err)
		hasPlaceholder := placeholder.MatchString(e.reply)
		quiet := 5 * time.Second
		if e.reply == "" || (onReply != nil && !hasPlaceholder) {
			// Assume that the reply is complete if no data arrives for this
			// long.
			quiet = 50 * time.Millisecond
		}
		reply, closed := readReply(c, quiet, func(reply string) bool {
			return (onReply == nil || hasPlaceholder) && matchReply(e.reply, reply, nil)
		})
		if closed {
			reply += closedMark
			c.Close()
			c = nil
		}
		if onReply != nil && !hasPlaceholder {
			onReply(reply)
			continue
		}
		require.True(t, matchReply(e.reply, reply, captured),
			"exchange %d: %q\nwant %q\ngot  %q", i, request, e.reply, reply)
		if onReply != nil {
			onReply(e.reply)
		}
	}
}

// matchReply reports whether reply matches want. If captured is not nil, it
// stores the number that matched each placeholder in captured.
func matchReply(want, reply string, captured map[string]string) bool {
	for {
		at := placeholder.FindStringIndex(want)
		if at == nil {
			return want == reply
		}
		rest, ok := strings.CutPrefix(reply, want[:at[0]])
		if !ok {
			return false
		}
		reply = strings.TrimLeft(rest, "0123456789")
		if len(reply) == len(rest) {
			return false
		}
		if captured != nil {
			captured[want[at[0]:at[1]]] = rest[:len(rest)-len(reply)]
		}
		want = want[at[1]:]
	}
}

// closedMark is appended to a reply if the server closed the connection.
const closedMark = "<closed>"

// readReply reads from c until complete returns true, the connection is closed,
// or no data arrives for the duration quiet.
func readReply(c net.Conn, quiet time.Duration, complete func(string) bool) (reply string, closed bool) {
	b := make([]byte, 64<<10)
	for !complete(reply) || reply == "" {
		c.SetReadDeadline(time.Now().Add(quiet))
		n, err := c.Read(b)
		reply += string(b[:n])
		if err != nil {
			return reply, !os.IsTimeout(err)
		}
	}
	return reply, false
}

// TestConformance replays exchanges recorded from memcached and Redis against a
// Server. If memcached or Redis is installed, it also checks the recording
// against the real server.
func TestConformance(t *testing.T) {
	references := map[string]func(port string) *exec.Cmd{
		"memcached": func(port string) *exec.Cmd {
			return exec.Command("memcached", "-l", "127.0.0.1", "-p", port, "-u", "nobody")
		},
		"redis-server": func(port string) *exec.Cmd {
			return exec.Command("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
		},
	}
	for name, start := range references {
		file := "testdata/" + name + ".txt"
		t.Run(name, func(t *testing.T) {
			t.Run("reference", func(t *testing.T) {
				external.Require(t, name)
				addr := startReferenceServer(t, start)
				if *record {
					recordExchanges(t, file, addr)
				}
				replay(t, addr, readExchanges(t, file), nil)
			})
			replay(t, startServer(t, &Server{}), readExchanges(t, file), nil)
		})
	}
}

func startReferenceServer(t *testing.T, start func(port string) *exec.Cmd) (addr string) {
	addr = loopback.Addr(t)
	_, port, err := net.SplitHostPort(addr)
	require.NoError(t, err)
	server := start(port)
	require.NoError(t, server.Start())
	t.Cleanup(func() {
		server.Process.Kill()
		server.Wait()
	})
	require.Eventually(t, func() bool {
		c, err := net.Dial("tcp", addr)
		if err == nil {
			c.Close()
		}
		return err == nil
	}, 5*time.Second, 10*time.Millisecond)
	return addr
}

// startServer starts s on a free loopback port and returns its address. If
// s.Cache is nil, it creates a cache on a new single-node cluster.
func startServer(t testing.TB, s *Server) (addr string) {
	if s.Cache == nil {
		node, err := peercache.Start(context.Background(), peercache.Config{})
		require.NoError(t, err)
		t.Cleanup(func() { node.Close() })
		s.Cache, err = peercache.New(node, "shared", peercache.Options[Item]{Codec: Codec{}})
		require.NoError(t, err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.True(t, s.addListener(ln)) // start the server before returning
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(ln) }()
	t.Cleanup(func() {
		s.Close()
		require.ErrorIs(t, <-ended, ErrServerClosed)
	})
	return ln.Addr().String()
}

// recordExchanges rewrites the named testdata file with the replies of the real
// memcached or Redis server at addr.
func recordExchanges(t *testing.T, name, addr string) {
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	var out strings.Builder
	var replies []string
	replay(t, addr, readExchanges(t, name), func(reply string) { replies = append(replies, reply) })
	i := 0
	for line := range strings.Lines(string(text)) {
		switch {
		case strings.HasPrefix(line, "> "):
			out.WriteString(line)
			fmt.Fprintf(&out, "< %s\n", quoteLine(replies[i]))
			i++
		case !strings.HasPrefix(line, "< "):
			out.WriteString(line)
		}
	}
	require.NoError(t, os.WriteFile(name, []byte(out.String()), 0o644))
}

func quoteLine(s string) string {
	quoted := strconv.QuoteToASCII(s)
	return quoted[1 : len(quoted)-1]
}
