package browser

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/loopback"
	"github.com/peercache/peercache/status"
)

// peerEnv is the environment variable that makes the test binary run as a peer.
// Its value holds, separated by spaces, the peer's number, its status page
// address, its listen address and the seed addresses.
const peerEnv = "PEERCACHE_PAGE_PEER"

func TestMain(m *testing.M) {
	if os.Getenv(peerEnv) == "" {
		os.Exit(m.Run())
	}
	if err := runPeer(strings.Fields(os.Getenv(peerEnv))); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// runPeer runs a cluster member and serves its status page until standard input
// is closed.
func runPeer(args []string) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	node, err := peercache.Start(ctx, peercache.Config{
		Name:     "cart-" + args[0],
		Zone:     "zone-" + string("abc"[args[0][0]%3]),
		Listen:   args[2],
		Join:     args[3:],
		MaxBytes: 64 << 20,
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer node.Close()
	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load: func(ctx context.Context, id string) (string, error) {
			time.Sleep(time.Duration(1+rand.IntN(8)) * time.Millisecond)
			if strings.HasSuffix(id, "7") {
				return "", peercache.ErrNotFound
			}
			return strings.Repeat(id, 40), nil
		},
		TTL: 5 * time.Minute, NegativeTTL: 10 * time.Second,
	})
	if err != nil {
		return err
	}
	sessions, err := peercache.New(node, "sessions", peercache.Options[[]byte]{TTL: time.Hour})
	if err != nil {
		return err
	}
	for range 2 {
		go generateLoad(ctx, users, sessions)
	}
	ln, err := net.Listen("tcp", args[1])
	if err != nil {
		return err
	}
	go http.Serve(ln, status.Handler(node, status.Options{Keys: true}))
	io.Copy(io.Discard, os.Stdin)
	return nil
}

// generateLoad reads and writes keys with a Zipf distribution until ctx is
// canceled.
func generateLoad(ctx context.Context, users *peercache.Cache[string], sessions *peercache.Cache[[]byte]) {
	zipf := rand.NewZipf(rand.New(rand.NewPCG(rand.Uint64(), 1)), 1.2, 4, 10_000)
	for ctx.Err() == nil {
		for range 16 {
			key := fmt.Sprint("user:", zipf.Uint64())
			users.Get(ctx, key)
			// Create missing sessions, and update a session after 2% of its reads.
			if _, ok, _ := sessions.Lookup(ctx, key); !ok || rand.IntN(50) == 0 {
				sessions.Set(ctx, key, make([]byte, 200+rand.IntN(1000)))
			}
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// A peer is a cluster member that runs in a child process.
type peer struct {
	page string // URL of the peer's status page
	cmd  *exec.Cmd
}

// startPeers allocates addresses and prepares the commands for count peers. The
// caller must call start on each peer.
func startPeers(t *testing.T, count int) (peers []*peer) {
	t.Helper()
	pages := loopback.Addrs(t, count)
	members := loopback.Addrs(t, count)
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for i := range count {
		cmd := exec.Command(self)
		cmd.Env = append(
			os.Environ(),
			fmt.Sprintf("%s=%d %s %s %s", peerEnv, i+1, pages[i], members[i], strings.Join(members, " ")),
		)
		cmd.Stderr = os.Stderr
		if _, err := cmd.StdinPipe(); err != nil {
			t.Fatal(err)
		}
		peers = append(peers, &peer{"http://" + pages[i] + "/", cmd})
	}
	return peers
}

func (p *peer) start(t *testing.T) {
	t.Helper()
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.kill)
}

// kill terminates the peer's process with SIGKILL and waits for it to exit.
func (p *peer) kill() {
	if p.cmd.ProcessState == nil {
		p.cmd.Process.Kill()
		p.cmd.Wait()
	}
}

// await waits until the peer serves its status page.
func (p *peer) await(t *testing.T) {
	t.Helper()
	for until := time.Now().Add(30 * time.Second); ; time.Sleep(50 * time.Millisecond) {
		reply, err := http.Get(p.page)
		if err == nil {
			reply.Body.Close()
			return
		}
		if time.Now().After(until) {
			t.Fatal(err)
		}
	}
}
