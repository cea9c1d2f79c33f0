// Groupcache shows how to move a program from golang/groupcache to peercache by
// changing one import:
//
//	import "github.com/peercache/peercache/groupcache" // was "github.com/golang/groupcache"
//
// Three child processes serve color codes by name. The parent requests every
// color from every process, kills one process with SIGKILL, and repeats the
// requests. The exit status is 0 if each color was loaded exactly once and the
// crash caused no reloads.
//
// The groupcache program itself is in runPeer. The remaining code drives the
// demonstration.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/examples/internal/child"
	"github.com/peercache/peercache/groupcache"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// peerEnv names the environment variable that makes this program run as a peer.
// Its value is the peer's own base URL followed by the base URLs of all peers.
const peerEnv = "GROUPCACHE_EXAMPLE_PEER"

// colors stands in for the database behind the cache.
var colors = map[string]string{
	"red": "#FF0000", "green": "#00FF00", "blue": "#0000FF",
	"white": "#FFFFFF", "black": "#000000", "cyan": "#00FFFF",
	"magenta": "#FF00FF", "yellow": "#FFFF00", "orange": "#FFA500",
	"navy": "#000080", "teal": "#008080", "olive": "#808000",
	"pink": "#FFC0CB", "gold": "#FFD700", "indigo": "#4B0082",
	"violet": "#EE82EE", "silver": "#C0C0C0", "maroon": "#800000",
}

func main() {
	if urls := os.Getenv(peerEnv); urls != "" {
		runPeer(strings.Fields(urls))
		return
	}
	if err := runDemo(); err != nil {
		fmt.Fprintln(os.Stderr, "groupcache:", err)
		os.Exit(1)
	}
}

// runPeer is an ordinary groupcache server. urls[0] is its own base URL, and
// urls[1:] lists all peers.
func runPeer(urls []string) {
	self := urls[0]
	// NewHTTPPool registers its handler with http.DefaultServeMux.
	pool := groupcache.NewHTTPPool(self)
	pool.Set(urls[1:]...)

	group := groupcache.NewGroup("colors", 64<<20, groupcache.GetterFunc(
		func(_ context.Context, name string, dest groupcache.Sink) error {
			fmt.Println("loading", name)
			color, ok := colors[name]
			if !ok {
				return errors.New("no such color")
			}
			return dest.SetString(color)
		}))

	http.HandleFunc("/color", func(w http.ResponseWriter, r *http.Request) {
		var color string
		if err := group.Get(r.Context(), r.FormValue("name"), groupcache.StringSink(&color)); err != nil {
			http.Error(w, err.Error(), http.StatusNotFound)
			return
		}
		io.WriteString(w, color)
	})
	// The /members endpoint lets the parent check that the cluster has formed.
	// It uses Group.Node, the only call here that golang/groupcache lacks.
	http.HandleFunc("/members", func(w http.ResponseWriter, _ *http.Request) {
		node := group.Node()
		canceled, cancel := context.WithCancel(context.Background())
		cancel()
		fmt.Fprintf(w, "%d %v %x", len(node.Members()), node.WaitReady(canceled) == nil, node.Stats().TableDigest)
	})
	go func() {
		io.Copy(io.Discard, os.Stdin) // block until the parent closes the pipe or exits
		os.Exit(0)
	}()
	log.Fatal(http.ListenAndServe(strings.TrimPrefix(self, "http://"), nil))
}

// runDemo runs the demonstration in the parent process.
func runDemo() error {
	addrs, release, err := loopback.Reserve(3)
	if err != nil {
		return err
	}
	defer release()
	var urls []string
	for _, addr := range addrs {
		urls = append(urls, "http://"+addr)
	}
	var peers []*peer
	defer func() {
		for _, p := range peers {
			p.kill()
		}
	}()
	var loads atomic.Int64
	for _, url := range urls {
		p, err := startPeer(url, urls, &loads)
		if err != nil {
			return err
		}
		peers = append(peers, p)
	}
	if err := waitConverged(peers); err != nil {
		return err
	}
	fmt.Println("Three processes share a cache of", len(colors), "colors.")
	if err := getAll(peers); err != nil {
		return err
	}
	// Wait for replication. A loaded value is sent to its replica within 100
	// ms.
	time.Sleep(time.Second)
	before := loads.Load()
	fmt.Println("Requested every color from every process:", before, "loads.")

	peers[1].kill()
	peers = slices.Delete(peers, 1, 2)
	if err := getAll(peers); err != nil {
		return err
	}
	if err := waitConverged(peers); err != nil {
		return err
	}
	reloads := loads.Load() - before
	fmt.Println("Killed one process and repeated the requests:", reloads, "more loads.")
	if before != int64(len(colors)) || reloads != 0 {
		return fmt.Errorf("want %d loads before the kill and none after it", len(colors))
	}
	return nil
}

// A peer is the parent's handle on a child process that runs runPeer.
type peer struct {
	url   string
	child *child.Process
	done  chan struct{}
}

// startPeer starts a peer at url. The peer prints a line for each key that it
// loads, and each line increments the loads counter.
func startPeer(url string, all []string, loads *atomic.Int64) (*peer, error) {
	process, err := child.Start(peerEnv + "=" + url + " " + strings.Join(all, " "))
	if err != nil {
		return nil, err
	}
	p := &peer{url: url, child: process, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		for lines := bufio.NewScanner(process.Stdout); lines.Scan(); {
			loads.Add(1)
		}
	}()
	return p, nil
}

func (p *peer) kill() {
	p.child.Signal(os.Kill)
	<-p.done // wait until all output has been read
	p.child.Kill()
}

func (p *peer) get(path string) (string, error) {
	client := http.Client{Timeout: 10 * time.Second}
	response, err := client.Get(p.url + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, body)
	}
	return string(body), err
}

// waitConverged waits until all peers are ready and agree that the cluster
// consists of exactly these peers.
func waitConverged(peers []*peer) error {
	var seen []string
	deadline := time.Now().Add(20 * time.Second)
	for ; time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		seen = seen[:0]
		for _, p := range peers {
			members, err := p.get("/members")
			if err != nil {
				members = err.Error()
			}
			seen = append(seen, members)
		}
		ready := strings.HasPrefix(seen[0], fmt.Sprint(len(peers), " true "))
		if ready && len(slices.Compact(slices.Clone(seen))) == 1 {
			return nil
		}
	}
	return fmt.Errorf("cluster membership did not converge: %q", seen)
}

// getAll requests every color from every peer and checks the responses.
func getAll(peers []*peer) error {
	for name, want := range colors {
		for _, p := range peers {
			if got, err := p.get("/color?name=" + name); err != nil || got != want {
				return fmt.Errorf("%s on %s: %q, %w", name, p.url, got, err)
			}
		}
	}
	return nil
}
