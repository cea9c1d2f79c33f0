package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/examples/internal/child"
)

// A cluster is the parent's handle on all the peer processes.
type cluster struct {
	peers []*process // running peers

	mu    sync.Mutex
	loads map[string]int // number of loads per page; guarded by mu
}

// A process is the parent's handle on one peer process.
type process struct {
	name    string
	child   *child.Process
	reports chan report   // results of completed commands
	changed chan struct{} // signaled when the status changes
	done    chan struct{}

	mu   sync.Mutex
	last status // most recent status; guarded by mu
}

// start runs this program as a new peer that joins the running peers, and waits
// until it is ready.
func (c *cluster) start(ctx context.Context, name string) (*process, error) {
	var join []string
	for _, p := range c.peers {
		join = append(join, p.latest().Addr)
	}
	started, err := child.Start(peerEnv+"="+name, peerEnv+"_JOIN="+strings.Join(join, " "))
	if err != nil {
		return nil, fmt.Errorf("peer %s: %w", name, err)
	}
	p := &process{
		name: name, child: started,
		reports: make(chan report, 1), changed: make(chan struct{}, 1), done: make(chan struct{}),
	}
	go p.readEvents(started.Stdout, c)
	c.peers = append(c.peers, p)
	return p, p.wait(ctx, "start", func(s status) bool { return s.Addr != "" })
}

// readEvents processes the peer's events until the peer exits.
func (p *process) readEvents(stdout io.Reader, c *cluster) {
	defer close(p.done)
	for dec := json.NewDecoder(stdout); ; {
		var e event
		switch err := dec.Decode(&e); {
		case err != nil:
			return
		case e.Loading != "":
			c.mu.Lock()
			c.loads[e.Loading]++
			c.mu.Unlock()
		case e.Report != nil:
			p.reports <- *e.Report
		case e.Status != nil:
			p.mu.Lock()
			p.last = *e.Status
			p.mu.Unlock()
			select {
			case p.changed <- struct{}{}:
			default:
			}
		}
	}
}

// latest returns the most recent status that the peer reported.
func (p *process) latest() status {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

// wait blocks until the function ok returns true for the peer's status. Any
// returned error is prefixed with label.
func (p *process) wait(ctx context.Context, label string, ok func(status) bool) error {
	for !ok(p.latest()) {
		select {
		case <-p.changed:
		case <-p.done:
			return fmt.Errorf("%s: peer %s exited unexpectedly", label, p.name)
		case <-ctx.Done():
			return fmt.Errorf("%s: peer %s: %w; last status: %+v",
				label, p.name, context.Cause(ctx), p.latest())
		}
	}
	return nil
}

// waitConverged waits until the given peers agree that they are the only
// members and have synced all their shards.
func (c *cluster) waitConverged(ctx context.Context, peers ...*process) error {
	converged := func(s status) bool { return s.Members == len(peers) && s.Synced == s.Owned }
	for {
		for _, p := range peers {
			if err := p.wait(ctx, "wait for convergence", converged); err != nil {
				return err
			}
		}
		first := peers[0].latest().Digest
		if !slices.ContainsFunc(peers, func(p *process) bool { return p.latest().Digest != first }) {
			return nil
		}
		if err := sleep(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("routing tables did not converge: %w", err)
		}
	}
}

// sendAll sends a command to each of the peers without waiting for the results.
func sendAll(cmd command, peers ...*process) error {
	for _, p := range peers {
		if err := json.NewEncoder(p.child.Stdin).Encode(cmd); err != nil {
			return fmt.Errorf("peer %s: %w", p.name, err)
		}
	}
	return nil
}

// run sends a command to each of the peers, waits for their reports, and merges
// them.
func (c *cluster) run(ctx context.Context, cmd command, peers ...*process) (report, error) {
	if err := sendAll(cmd, peers...); err != nil {
		return report{}, err
	}
	var all report
	for _, p := range peers {
		select {
		case r := <-p.reports:
			all = all.merge(r)
		case <-p.done:
			return all, fmt.Errorf("%s: peer %s exited unexpectedly", cmd.Op, p.name)
		case <-ctx.Done():
			return all, fmt.Errorf("%s: peer %s: %w", cmd.Op, p.name, context.Cause(ctx))
		}
	}
	return all, nil
}

// takeLoads returns the number of loads per page and resets the counts.
func (c *cluster) takeLoads() (byPage map[string]int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	byPage, c.loads = c.loads, make(map[string]int)
	return byPage
}

// loaded returns the total number of loads since the last call to takeLoads.
func (c *cluster) loaded() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return sum(c.loads)
}

// gets returns the total number of Gets that the running peers have made.
func (c *cluster) gets() (all int) {
	for _, p := range c.peers {
		all += p.latest().Gets
	}
	return all
}

// kill kills p with SIGKILL and waits for it to exit.
func (c *cluster) kill(p *process) error {
	c.peers = slices.DeleteFunc(c.peers, func(q *process) bool { return q == p })
	err := p.child.Signal(os.Kill)
	<-p.done // wait until all output has been read
	p.child.Kill()
	return err
}

// stop shuts down all peers gracefully and waits for them to exit.
func (c *cluster) stop() {
	for _, p := range c.peers {
		p.child.Stdin.Close()
	}
	for _, p := range c.peers {
		p.child.Stop()
		<-p.done
	}
}
