package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

const (
	peerEnv      = "PEERCACHE_QUICKSTART_PEER" // environment variable: the peer's name
	getTimeout   = 20 * time.Second            // time limit for one Get
	readInterval = 2 * time.Millisecond        // delay between Gets when reading until opStop
)

// A command is a request from the parent to a peer, sent as one line of JSON.
type command struct {
	Op      string
	Pages   []string
	Readers int // for opRead, the number of concurrent readers
	Passes  int // for opRead, reads per page, or 0 to read until opStop
}

const (
	opRead   = "read"
	opStop   = "stop"
	opLookup = "lookup"
	opEdit   = "edit"
	opDelete = "delete"
)

// editMark is the line that opEdit appends to a page.
const editMark = "This page was edited.\n"

// An event is a message from a peer to the parent, sent as one line of JSON.
// Exactly one field is set.
type event struct {
	Status  *status `json:",omitempty"` // new status of the peer
	Loading string  `json:",omitempty"` // page that the peer has started to load
	Report  *report `json:",omitempty"` // result of a completed command
}

// A status is a summary of a peer's state.
type status struct {
	Addr    string
	Members int
	Digest  uint64 // routing table digest; equal on peers with the same view
	Primary int    // number of shards for which the peer is primary
	Owned   int    // number of shards that the peer owns, as primary or replica
	Synced  int    // number of owned shards that are up to date
	Entries int    // number of pages stored
	Gets    int    // number of Gets since the peer started
}

// runPeer starts a node, creates the shared cache, and executes commands from
// the parent. It returns when standard input is closed, which also happens if
// the parent dies.
func runPeer(ctx context.Context, name string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	commands := make(chan command)
	go func() {
		defer cancel()
		for dec := json.NewDecoder(os.Stdin); ; {
			var cmd command
			if dec.Decode(&cmd) != nil {
				return
			}
			select {
			case commands <- cmd:
			case <-ctx.Done():
				return
			}
		}
	}()
	emit := newEmitter()

	node, err := peercache.Start(ctx, peercache.Config{
		Name:   name,
		Listen: "127.0.0.1:0",
		Join:   strings.Fields(os.Getenv(peerEnv + "_JOIN")),
	})
	if err != nil {
		return err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		node.Shutdown(ctx) // hand off data to the remaining peers, then leave
	}()

	sem := make(chan struct{}, 1)
	pages, err := peercache.New(node, "pages", peercache.Options[string]{
		Load: func(ctx context.Context, pkg string) (string, error) {
			sem <- struct{}{} // run one go doc at a time to limit CPU use
			defer func() { <-sem }()
			emit(event{Loading: pkg})
			page, err := exec.CommandContext(ctx, "go", "doc", pkg).Output()
			return string(page), err
		},
	})
	if err != nil {
		return err
	}
	// Wait until the node has received its share of the data before serving
	// requests.
	if err := node.WaitReady(ctx); err != nil {
		return err
	}

	p := &peer{node: node, pages: pages, emit: emit, commands: commands}
	p.serve(ctx)
	return nil
}

// newEmitter returns a function that writes events to standard output. The
// function is safe for concurrent use.
func newEmitter() func(event) {
	var mu sync.Mutex
	out := json.NewEncoder(os.Stdout)
	return func(e event) {
		mu.Lock()
		defer mu.Unlock()
		out.Encode(e)
	}
}

// A peer executes the parent's commands against the cache.
type peer struct {
	node     *peercache.Node
	pages    *peercache.Cache[string]
	emit     func(event)
	commands <-chan command
}

// serve executes commands and reports status changes until ctx is canceled.
func (p *peer) serve(ctx context.Context) {
	var last status
	stop := func() {}
	for tick := time.Tick(20 * time.Millisecond); ; {
		if now := p.status(); now != last {
			last = now
			p.emit(event{Status: &now})
		}
		select {
		case <-ctx.Done():
			stop()
			return
		case <-tick:
		case cmd := <-p.commands:
			switch cmd.Op {
			case opRead:
				var readCtx context.Context
				readCtx, stop = context.WithCancel(ctx)
				go func() { p.emit(event{Report: p.read(readCtx, cmd)}) }()
			case opStop:
				stop()
			case opLookup:
				p.emit(event{Report: p.lookup(ctx, cmd.Pages)})
			case opEdit:
				p.emit(event{Report: newReport(p.edit(ctx, cmd.Pages[0]))})
			case opDelete:
				p.emit(event{Report: newReport(p.pages.Delete(ctx, cmd.Pages...))})
			}
		}
	}
}

func (p *peer) status() status {
	n, c := p.node.Stats(), p.pages.Stats()
	return status{
		Addr:    p.node.Addr(),
		Members: len(p.node.Members()),
		Digest:  n.TableDigest,
		Primary: n.ShardsPrimary,
		Owned:   n.ShardsOwned,
		Synced:  n.ShardsSynced,
		Entries: int(c.Entries),
		Gets:    int(c.Gets + c.NearHits),
	}
}

// read executes an opRead command. It returns when every page has been read
// cmd.Passes times or ctx is canceled.
func (p *peer) read(ctx context.Context, cmd command) *report {
	var next atomic.Int64
	reports := make([]report, cmd.Readers)
	var wg sync.WaitGroup
	for i := range cmd.Readers {
		wg.Go(func() {
			for ctx.Err() == nil {
				k := int(next.Add(1)) - 1
				if cmd.Passes > 0 && k >= cmd.Passes*len(cmd.Pages) {
					return
				}
				if cmd.Passes == 0 {
					time.Sleep(readInterval)
				}
				pkg := cmd.Pages[k%len(cmd.Pages)]
				start := time.Now()
				page, from, err := p.get(pkg)
				reports[i].add(time.Since(start), page, from, err)
			}
		})
	}
	wg.Wait()
	var all report
	for _, r := range reports {
		all = all.merge(r)
	}
	return &all
}

// get reads the page for pkg and checks that it describes that package. It
// also returns where the page was found.
func (p *peer) get(pkg string) (string, peercache.Source, error) {
	ctx, cancel := context.WithTimeout(context.Background(), getTimeout)
	defer cancel()
	page, from, err := p.pages.GetFrom(ctx, pkg)
	if err == nil && !strings.HasPrefix(page, "package "+path.Base(pkg)+" ") {
		err = fmt.Errorf("wrong page for %s: starts with %.40q", pkg, page)
	}
	return page, from, err
}

// edit appends editMark to the page for pkg. When Set returns, no peer serves
// the old text any longer.
func (p *peer) edit(ctx context.Context, pkg string) error {
	page, err := p.pages.Get(ctx, pkg)
	if err != nil {
		return err
	}
	return p.pages.Set(ctx, pkg, page+editMark)
}

// lookup counts how many of the pages are cached, without loading the missing
// ones.
func (p *peer) lookup(ctx context.Context, pages []string) *report {
	r := newReport(nil)
	for _, pkg := range pages {
		_, found, err := p.pages.Lookup(ctx, pkg)
		if found {
			r.Found++
		}
		if err != nil {
			r = newReport(err)
		}
	}
	return r
}
