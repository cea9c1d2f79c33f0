// Quickstart is a tour of peercache. It starts three peers as child processes
// that share a cache of documentation pages. The slow data source behind the
// cache is the go doc command. The program demonstrates and checks that:
//
//   - each page is loaded only once in the whole cluster;
//   - every peer serves a page from its own memory, even if it does not own the
//     page, and still reads the new text as soon as another peer has written it;
//   - killing a peer with SIGKILL causes no failed Gets and no reloads;
//   - a restarted peer gets its data from the other peers;
//   - a deleted page disappears from all peers at once;
//   - a node that cannot reach its join address logs a warning.
//
// The exit status is 0 if all checks pass.
//
// Start reading at runPeer in peer.go, which has the code to copy into your own
// program. The file main.go contains the steps of the tour, process.go controls
// the child processes, and table.go prints the results.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/peercache/peercache"
)

const (
	demoTimeout   = 40 * time.Second
	readers       = 8                      // concurrent readers per peer
	warmPasses    = 50                     // reads of each page per peer in the warm step
	beforeKill    = time.Second            // time spent reading before the kill
	afterRecovery = 500 * time.Millisecond // time spent reading after recovery
	killEstimate  = 4 * time.Second        // expected length of the kill step
)

// packages lists the cache keys. The value for each key is the output of go doc
// for that package.
var packages = strings.Fields(`
	archive/tar archive/zip bufio bytes cmp compress/gzip context crypto
	crypto/aes crypto/rand crypto/sha256 crypto/tls database/sql encoding/binary
	encoding/csv encoding/json encoding/xml errors flag fmt go/ast html/template
	image io io/fs iter log log/slog maps math math/big net net/http net/netip
	net/url os os/exec path/filepath reflect regexp runtime slices sort strconv
	strings sync testing time`)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := runDemo
	if name := os.Getenv(peerEnv); name != "" {
		signal.Ignore(os.Interrupt) // the parent handles Ctrl-C and stops its peers
		run = func(ctx context.Context) error { return runPeer(ctx, name) }
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "quickstart:", err)
		os.Exit(1)
	}
}

// runDemo runs the steps of the tour in the parent process.
func runDemo(ctx context.Context) error {
	if _, err := exec.LookPath("go"); err != nil {
		return errors.New("go command not found in PATH; this example caches the output of go doc")
	}
	ctx, cancel := context.WithTimeoutCause(ctx, demoTimeout,
		fmt.Errorf("timed out after %v", demoTimeout))
	defer cancel()
	start := time.Now()

	c := &cluster{loads: make(map[string]int)}
	defer c.stop()
	steps := []func(context.Context, *cluster) error{
		startPeers, cold, warm, write, kill, restart, remove, joinWrongAddress,
	}
	for _, step := range steps {
		if err := step(ctx, c); err != nil {
			return err
		}
	}
	fmt.Printf("\nAll checks passed in %.1f s.\n", time.Since(start).Seconds())
	return nil
}

// startPeers starts three peers, each of which joins the peers started before
// it, and waits for the cluster to form.
func startPeers(ctx context.Context, c *cluster) error {
	fmt.Printf("Three processes share a cache of %d documentation pages.\n", len(packages))
	fmt.Println("A cache miss loads the page by running go doc, which is slow.")
	fmt.Print("Keys are hashed into shards, and each shard is stored on two peers.\n")
	fmt.Print("A local Get is served from the peer's own memory, without a network request.\n\n")
	for _, name := range []string{"anna", "bert", "cora"} {
		if _, err := c.start(ctx, name); err != nil {
			return err
		}
	}
	if err := c.waitConverged(ctx, c.peers...); err != nil {
		return err
	}
	fmt.Printf("%-6s %-17s %8s %18s %17s\n", "peer", "address", "pid", "primary shards", "stored shards")
	for _, p := range c.peers {
		s := p.latest()
		fmt.Printf("%-6s %-17s %8d %18d %17d\n", p.name, s.Addr, p.child.Pid, s.Primary, s.Owned)
	}
	printHeader()
	return nil
}

// cold is the step of the tour in which all peers request every page at once
// while the cache is empty. Each page must be loaded exactly once.
func cold(ctx context.Context, c *cluster) error {
	before, err := c.run(ctx, command{Op: opLookup, Pages: packages}, c.peers...)
	if err != nil {
		return err
	}
	stop := showProgress("cold", func() float64 { return fraction(c.loaded(), len(packages)) })
	r, err := c.run(ctx, command{Op: opRead, Pages: packages, Readers: readers, Passes: 1}, c.peers...)
	stop()
	if err != nil {
		return err
	}
	loads := c.takeLoads()
	printRow("cold cache", r, loads)
	printNote("all peers requested every page at once")
	return errors.Join(
		expect("pages cached before the first Get", before.Found, 0),
		r.check(3*len(packages)),
		expectLoads(loads, packages...),
	)
}

// warm is the step of the tour that reads every page many more times. All pages
// are cached by now, so no page may be loaded again.
func warm(ctx context.Context, c *cluster) error {
	gets, all := c.gets(), 3*warmPasses*len(packages)
	stop := showProgress("warm", func() float64 { return fraction(c.gets()-gets, all) })
	r, err := c.run(ctx, command{Op: opRead, Pages: packages, Readers: 1, Passes: warmPasses}, c.peers...)
	stop()
	if err != nil {
		return err
	}
	loads := c.takeLoads()
	printRow("warm cache", r, loads)
	printNote("each peer read every page %d more times", warmPasses)
	return errors.Join(r.check(all), expectLoads(loads))
}

// write is the step of the tour that overwrites a page while all peers serve it
// from their own memory. Two peers own the page, and the third holds a near
// copy. As soon as Set has returned, every peer must read the new text.
func write(ctx context.Context, c *cluster) error {
	page, writer := packages[1], c.peers[0]
	readOnce := command{Op: opRead, Pages: []string{page}, Readers: 1, Passes: 1}
	// On a busy machine, the lease on the near copy may have expired since the
	// previous step. Reading the page renews the lease.
	var before report
	for attempt := 0; attempt < 10 && before.Local < len(c.peers); attempt++ {
		var err error
		if before, err = c.run(ctx, readOnce, c.peers...); err != nil {
			return err
		}
	}
	set, err := c.run(ctx, command{Op: opEdit, Pages: []string{page}}, writer)
	if err != nil {
		return err
	}
	after, err := c.run(ctx, readOnce, c.peers...)
	if err != nil {
		return err
	}
	loads := c.takeLoads()
	printRow("read one page everywhere", before, nil)
	printNote("%d of %d peers read %s from their own memory", before.Local, len(c.peers), page)
	printRow("write it, read it again", after, loads)
	printNote("after Set on %s, %d of %d peers read the new text", writer.name, after.Edited, len(c.peers))
	if set.Failed > 0 {
		return fmt.Errorf("write of %s failed: %s", page, set.Err)
	}
	return errors.Join(
		before.check(3),
		after.check(3),
		expect("peers that read the page locally", before.Local, 3),
		expect("peers that read the new text", after.Edited, 3),
		expectLoads(loads),
	)
}

// kill kills one peer while all peers are reading, and waits until the
// survivors have re-replicated its shards.
func kill(ctx context.Context, c *cluster) error {
	start := time.Now()
	stop := showProgress("kill -9", func() float64 { return float64(time.Since(start)) / float64(killEstimate) })
	defer stop()
	killed, rest := c.peers[1], []*process{c.peers[0], c.peers[2]}
	if err := sendAll(command{Op: opRead, Pages: packages, Readers: readers}, c.peers...); err != nil {
		return err
	}
	if err := sleep(ctx, beforeKill); err != nil {
		return err
	}
	died := time.Now()
	if err := c.kill(killed); err != nil {
		return err
	}
	if err := c.waitConverged(ctx, rest...); err != nil {
		return err
	}
	elapsed := time.Since(died)
	if err := sleep(ctx, afterRecovery); err != nil {
		return err
	}
	r, err := c.run(ctx, command{Op: opStop}, rest...)
	stop()
	if err != nil {
		return err
	}
	loads := c.takeLoads()
	printRow("kill -9 bert during reads", r, loads)
	printNote("the other peers re-replicated bert's shards in %.1f s", elapsed.Seconds())
	return errors.Join(r.check(anyCount), expectLoads(loads))
}

// restart starts the killed peer again while the other peers are reading. The
// restarted peer must have received all its shards by the time it is ready.
func restart(ctx context.Context, c *cluster) error {
	others := slices.Clone(c.peers)
	if err := sendAll(command{Op: opRead, Pages: packages, Readers: readers}, others...); err != nil {
		return err
	}
	start := time.Now()
	bert, err := c.start(ctx, "bert")
	if err != nil {
		return err
	}
	elapsed, s := time.Since(start), bert.latest()
	if err := c.waitConverged(ctx, c.peers...); err != nil {
		return err
	}
	own, err := c.run(ctx, command{Op: opRead, Pages: packages, Readers: readers, Passes: 1}, bert)
	if err != nil {
		return err
	}
	r, err := c.run(ctx, command{Op: opStop}, others...)
	if err != nil {
		return err
	}
	r = r.merge(own)
	loads := c.takeLoads()
	printRow("restart bert", r, loads)
	printNote("bert was ready in %.1f s, with %d of %d shards (%d pages) synced",
		elapsed.Seconds(), s.Synced, s.Owned, s.Entries)
	if s.Entries == 0 {
		return errors.New("bert received no pages after its restart")
	}
	return errors.Join(r.check(anyCount), expectLoads(loads), expect("synced shards", s.Synced, s.Owned))
}

// remove deletes a page on one peer and checks that no peer still finds it. All
// peers then request the page at once, which must cause a single load.
func remove(ctx context.Context, c *cluster) error {
	page := packages[0]
	if _, err := c.run(ctx, command{Op: opDelete, Pages: []string{page}}, c.peers[0]); err != nil {
		return err
	}
	gone, err := c.run(ctx, command{Op: opLookup, Pages: []string{page}}, c.peers...)
	if err != nil {
		return err
	}
	r, err := c.run(ctx, command{Op: opRead, Pages: []string{page}, Readers: 1, Passes: 1}, c.peers...)
	if err != nil {
		return err
	}
	loads := c.takeLoads()
	printRow("delete and reread a page", r, loads)
	printNote("after Delete on %s, %d of %d peers still found the page",
		c.peers[0].name, gone.Found, len(c.peers))
	return errors.Join(
		r.check(3),
		expect("peers that found a deleted page", gone.Found, 0),
		expectLoads(loads, page),
	)
}

// expect returns an error if the actual value, got, differs from the expected
// value, want.
func expect(label string, got, want int) error {
	if got != want {
		return fmt.Errorf("%s: got %d, want %d", label, got, want)
	}
	return nil
}

// expectLoads returns an error unless each of the given pages was loaded
// exactly once and no other page was loaded.
func expectLoads(loads map[string]int, pages ...string) error {
	wrong := maps.Clone(loads)
	for _, page := range pages {
		wrong[page]--
	}
	for page, n := range wrong {
		if n != 0 {
			return fmt.Errorf("page %s was loaded %d times, want %d", page, loads[page], loads[page]-n)
		}
	}
	return nil
}

func fraction(part, total int) float64 { return float64(part) / float64(total) }

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// joinWrongAddress starts a node whose join address is unreachable. Start
// succeeds anyway, because the first node of any cluster has no peer to reach.
// The node logs a warning with the cause. If Config.Logger were nil, the
// warning would go to slog.Default.
func joinWrongAddress(ctx context.Context, _ *cluster) error {
	var logs bytes.Buffer
	node, err := peercache.Start(ctx, peercache.Config{
		Name:   "dora",
		Listen: "127.0.0.1:0",
		Join:   []string{"127.0.0.1:1"},
		Logger: slog.New(slog.NewTextHandler(&logs, &slog.HandlerOptions{Level: slog.LevelWarn})),
	})
	if err != nil {
		return err
	}
	node.Close() // stops all logging, so the log buffer is safe to read
	for line := range strings.Lines(logs.String()) {
		if _, text, ok := strings.Cut(line, "level=WARN "); ok && strings.Contains(text, "single-node cluster") {
			fmt.Printf("\nA node with a wrong join address still starts, and logs a warning:\n%s", text)
			return nil
		}
	}
	return fmt.Errorf("no warning about the unreachable join address in the log: %s", logs.String())
}
