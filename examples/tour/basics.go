//go:build unix

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

const (
	warmPasses = 50                        // reads of each page per peer in the warm step
	editMark   = "This page was edited.\n" // appended to a page in the write step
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

// A cluster is a set of peers in this process that share a cache of pages.
type cluster struct {
	nodes []*peercache.Node
	pages []*peercache.Cache[string] // the cache of each node
	loads atomic.Int64               // loads since the last report
}

// runBasics runs the steps that show a healthy cluster.
func runBasics(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	c := &cluster{}
	defer c.stop()
	for _, step := range []func(context.Context) error{c.start, c.cold, c.warm, c.write, c.remove, joinWrongAddress} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

// start starts three peers and waits for the cluster to form.
func (c *cluster) start(ctx context.Context) error {
	fmt.Printf("Three peers share a cache of %d documentation pages.\n", len(packages))
	fmt.Println("A cache miss loads the page by running go doc, which is slow.")
	fmt.Print("Keys are hashed into shards, and each shard is stored on two peers.\n")
	fmt.Print("A local Get is served from the peer's own memory, without a network request.\n\n")
	var join []string
	for _, name := range []string{"anna", "bert", "cora"} {
		node, err := peercache.Start(ctx, peercache.Config{Name: name, Listen: "127.0.0.1:0", Join: join})
		if err != nil {
			return err
		}
		c.nodes = append(c.nodes, node)
		join = append(join, node.Addr())
		pages, err := peercache.New(node, "pages", peercache.Options[string]{Load: c.load})
		if err != nil {
			return err
		}
		c.pages = append(c.pages, pages)
	}
	fmt.Printf("%-6s %-17s %18s %17s\n", "peer", "address", "primary shards", "stored shards")
	for _, node := range c.nodes {
		if err := node.WaitMembers(ctx, len(c.nodes)); err != nil {
			return err
		}
		s := node.Stats()
		fmt.Printf("%-6s %-17s %18d %17d\n", node.Self().Name, node.Addr(), s.ShardsPrimary, s.ShardsOwned)
	}
	printHeader()
	return nil
}

func (c *cluster) stop() {
	for _, node := range c.nodes {
		node.Shutdown(context.Background())
	}
}

func (c *cluster) load(ctx context.Context, pkg string) (string, error) {
	c.loads.Add(1)
	page, err := exec.CommandContext(ctx, "go", "doc", pkg).Output()
	return string(page), err
}

// read reads the given pages in order, on all peers at once.
func (c *cluster) read(ctx context.Context, pkgs ...string) *report {
	r := &report{}
	var wg sync.WaitGroup
	for _, pages := range c.pages {
		wg.Go(func() {
			for _, pkg := range pkgs {
				start := time.Now()
				page, from, err := pages.GetWithSource(ctx, pkg)
				elapsed := time.Since(start)
				if err == nil && !strings.HasPrefix(page, "package "+path.Base(pkg)+" ") {
					err = fmt.Errorf("wrong page for %s: starts with %.40q", pkg, page)
				}
				r.add(elapsed, page, from, err)
			}
		})
	}
	wg.Wait()
	r.loads = int(c.loads.Swap(0))
	return r
}

// cold reads every page while the cache is empty. Each page must be loaded
// exactly once.
func (c *cluster) cold(ctx context.Context) error {
	r := c.read(ctx, packages...)
	r.print("cold cache", "all peers requested the same %d pages at once", len(packages))
	return r.check(len(packages))
}

// warm reads every page many more times. No page may be loaded again.
func (c *cluster) warm(ctx context.Context) error {
	r := c.read(ctx, slices.Repeat(packages, warmPasses)...)
	r.print("warm cache", "each peer read every page %d more times", warmPasses)
	return r.check(0)
}

// write overwrites a page while all peers serve it from their own memory. Two
// peers own the page, and the third holds a near copy. As soon as Set has
// returned, every peer must read the new text.
func (c *cluster) write(ctx context.Context) error {
	pkg := packages[1]
	peers := len(c.pages)
	// On a busy machine, the lease on the near copy may have expired since the
	// previous step. Reading the page renews the lease.
	before := c.read(ctx, pkg)
	for before.local < peers && before.check(0) == nil && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
		before = c.read(ctx, pkg)
	}
	before.print("read one page everywhere", "%d of %d peers read %s from their own memory", before.local, peers, pkg)
	if err := errors.Join(before.check(0), expect("local reads", before.local, peers)); err != nil {
		return err
	}
	page, err := c.pages[0].Get(ctx, pkg)
	if err != nil {
		return err
	}
	if err := c.pages[0].Set(ctx, pkg, page+editMark); err != nil {
		return err
	}
	after := c.read(ctx, pkg)
	after.print("write it, read it again", "after Set, %d of %d peers read the new text", after.edited, peers)
	return errors.Join(after.check(0), expect("peers that read the new text", after.edited, peers))
}

// remove deletes the edited page on one peer. All peers then request the page at
// once, which must cause a single load of the original text.
func (c *cluster) remove(ctx context.Context) error {
	pkg := packages[1]
	if err := c.pages[0].Delete(ctx, pkg); err != nil {
		return err
	}
	r := c.read(ctx, pkg)
	r.print("delete it, read it again", "after Delete, %d of %d peers read the deleted text", r.edited, len(c.pages))
	return errors.Join(r.check(1), expect("peers that read the deleted text", r.edited, 0))
}

// joinWrongAddress starts a node whose join address is unreachable. Start
// succeeds anyway, because the first node of any cluster has no peer to reach.
// The node logs the cause, and repeats it as a warning if it stays alone.
func joinWrongAddress(ctx context.Context) error {
	var logs bytes.Buffer
	node, err := peercache.Start(ctx, peercache.Config{
		Name:   "dora",
		Listen: "127.0.0.1:0",
		Join:   []string{"127.0.0.1:1"},
		Logger: slog.New(slog.NewTextHandler(&logs, nil)),
	})
	if err != nil {
		return err
	}
	node.Close() // stops all logging, so the log buffer is safe to read
	for line := range strings.Lines(logs.String()) {
		if _, text, ok := strings.Cut(line, "level=INFO "); ok && strings.Contains(text, "single-node cluster") {
			fmt.Printf("\nA node with a wrong join address still starts, and logs the cause:\n%s", text)
			return nil
		}
	}
	return fmt.Errorf("no record of the unreachable join address in the log: %s", logs.String())
}
