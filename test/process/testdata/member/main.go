// Member is the cluster member that the upgrade tests build and run. It serves
// cache calls over net/rpc, prints its status as lines of JSON, and shuts down when
// its standard input is closed.
//
//	member LISTEN [SEED...]
//
// This file is also built with the last release, so it may use only that API.
package main

import (
	"context"
	"encoding/json"
	"expvar"
	"fmt"
	"io"
	"log"
	"net"
	"net/rpc"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

const secret = "the secret of the rolling upgrade"

// callTimeout only turns a call that hangs into an error.
const callTimeout = time.Minute

// Args holds the arguments of a call.
type Args struct{ Cache, Key, Value string }

// Member is the RPC service.
type Member struct {
	node     *peercache.Node
	caches   map[string]*peercache.Cache[string]
	counters *peercache.Cache[int64]
	rows     *peercache.Cache[row]
	loads    *expvar.Int
}

// Get reads a key, and loads it if it is missing.
func (m *Member) Get(a Args, value *string) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	*value, err = m.caches[a.Cache].Get(ctx, a.Key)
	return err
}

// Set writes a key.
func (m *Member) Set(a Args, _ *string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return m.caches[a.Cache].Set(ctx, a.Key, a.Value)
}

// Increment adds one to a counter, and returns the sum.
func (m *Member) Increment(a Args, sum *string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	e, err := peercache.Increment(ctx, m.counters, a.Key, 1)
	*sum = strconv.FormatInt(e.Value, 10)
	return err
}

// A row is a value that needs the default codec. Its tag is its key.
type row struct {
	Name   string
	Fields map[string]any
}

// GetOrLoad returns the name of a row. If the row is missing, its name is a.Value.
func (m *Member) GetOrLoad(a Args, name *string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	r, err := m.rows.GetOrLoad(ctx, a.Key, func(context.Context) (row, error) {
		return row{a.Value, map[string]any{"raw": json.RawMessage("{}")}}, nil
	}, peercache.WithTags(a.Key))
	*name = r.Name
	if n := m.rows.Stats().DecodeErrors; n > 0 {
		return fmt.Errorf("%d rows could not be decoded", n)
	}
	return err
}

// Delete deletes a row.
func (m *Member) Delete(a Args, _ *string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return m.rows.Delete(ctx, a.Key)
}

// DeleteTag deletes a row by its tag.
func (m *Member) DeleteTag(a Args, _ *string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return m.rows.DeleteTag(ctx, a.Key)
}

// Counter returns an expvar counter, or 0 if this build does not have it.
func (m *Member) Counter(name string, count *int64) error {
	if v, ok := expvar.Get(name).(*expvar.Int); ok {
		*count = v.Value()
	}
	return nil
}

func (m *Member) load(_ context.Context, key string) (string, error) {
	m.loads.Add(1)
	return key, nil
}

// status is a subset of the test's peerStatus.
type status struct {
	Self, Digest uint64
	Addr, RPC    string
	Members      []uint64
	Ready        bool
	Loads        int64
	Versions     []int
}

// printStatus updates s and prints it.
func (m *Member) printStatus(s *status) {
	stats := m.node.Stats()
	s.Digest = stats.TableDigest
	s.Loads = m.loads.Value()
	s.Members = nil
	for _, member := range m.node.Members() {
		s.Members = append(s.Members, member.Incarnation)
	}
	if s.Ready {
		s.Versions = slices.Compact(append(s.Versions, stats.ProtocolVersion))
	}
	check(json.NewEncoder(os.Stdout).Encode(s))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{
		Listen:    os.Args[1],
		Join:      os.Args[2:],
		Secret:    secret,
		Consensus: consensus.New(consensus.Options{MinMembers: 3, Lease: 3 * time.Second}),
	})
	check(err)
	m := &Member{node: node, caches: make(map[string]*peercache.Cache[string]), loads: expvar.NewInt("loads")}
	for name, options := range map[string]peercache.Options[string]{
		"available": {Load: m.load},
		"linear":    {Consistency: peercache.Linearizable},
	} {
		m.caches[name], err = peercache.New(node, name, options)
		check(err)
	}
	m.counters, err = peercache.New(node, "counters", peercache.Options[int64]{})
	check(err)
	m.rows, err = peercache.New(node, "rows", peercache.Options[row]{})
	check(err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	check(rpc.Register(m))
	go rpc.Accept(listener)

	ready := make(chan error)
	ended := make(chan struct{})
	go func() { ready <- node.WaitReady(ctx) }()
	go func() {
		defer close(ended)
		io.Copy(io.Discard, os.Stdin)
	}()
	s := &status{Self: node.Self().Incarnation, Addr: node.Addr(), RPC: listener.Addr().String()}
	for tick := time.Tick(50 * time.Millisecond); ; m.printStatus(s) {
		select {
		case <-tick:
		case err := <-ready:
			check(err)
			s.Ready = true
		case <-ended:
			ctx, cancel := context.WithTimeout(ctx, callTimeout)
			check(node.Shutdown(ctx))
			cancel()
			s.Ready = false
			m.printStatus(s) // Include the loads during the shutdown.
			return
		}
	}
}
