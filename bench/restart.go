package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	restartKeys = 100_000
	restartSize = 1000 // value size in bytes
)

// restartSection measures the cost of restarting nodes with and without
// Config.SnapshotDir.
func restartSection() *Section {
	return &Section{
		Name:  "restart",
		Title: "Restarts",
		Text: fmt.Sprintf("Three nodes hold %d values of %d bytes. One node restarts and misses writes to 1%% "+
			"of the keys. Then all nodes restart together.",
			restartKeys, restartSize),
		Contenders: []string{"peercache with SnapshotDir", "peercache without SnapshotDir"},
		Rounds:     3,
		Columns: []Column{
			{Figure: "copied", Heading: "copied after restarting one node, %", Digits: 1, NoRatio: true},
			{Figure: "loaded", Heading: "reloaded after restarting all nodes, %", Digits: 1, NoRatio: true},
		},
		Measure: measureRestart,
	}
}

// A restartCluster is a cluster of three in-process nodes that can be restarted
// on the same addresses.
type restartCluster struct {
	addrs  []string
	dir    string // snapshot directory, or empty to disable snapshots
	loads  atomic.Int64
	nodes  [3]*peercache.Node
	caches [3]*peercache.Cache[[]byte]
}

func (r *restartCluster) start(ctx context.Context, i int) (err error) {
	config := peercache.Config{Listen: r.addrs[i], Join: r.addrs, MaxBytes: 1 << 30}
	if r.dir != "" {
		config.SnapshotDir = filepath.Join(r.dir, fmt.Sprint(i))
	}
	if r.nodes[i], err = peercache.Start(ctx, config); err != nil {
		return err
	}
	load := func(_ context.Context, key string) ([]byte, error) {
		r.loads.Add(1)
		return restartValue(key), nil
	}
	r.caches[i], err = peercache.New(r.nodes[i], "bench", peercache.Options[[]byte]{Load: load})
	return err
}

// restartValue returns an incompressible value derived from seed.
func restartValue(seed string) []byte {
	value := make([]byte, restartSize)
	rand.NewChaCha8([32]byte([]byte(fmt.Sprintf("%32s", seed)))).Read(value)
	return value
}

// each calls f concurrently with the index of every node and joins the errors.
func (r *restartCluster) each(f func(i int) error) error {
	errs := make([]error, len(r.nodes))
	var wg sync.WaitGroup
	for i := range r.nodes {
		wg.Go(func() { errs[i] = f(i) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// syncBytes returns the total number of bytes that the given nodes have copied
// from their peers since they started.
func syncBytes(nodes ...*peercache.Node) (bytes int64) {
	for _, n := range nodes {
		bytes += n.Stats().SyncBytes
	}
	return bytes
}

func (r *restartCluster) close() {
	for _, n := range r.nodes {
		if n != nil {
			n.Close()
		}
	}
}

func measureRestart(contender string, s Settings) (Figures, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	addrs, release, err := loopback.Reserve(3)
	if err != nil {
		return nil, err
	}
	defer release()
	r := &restartCluster{addrs: addrs}
	defer r.close()
	if contender == "peercache with SnapshotDir" {
		if r.dir, err = os.MkdirTemp("", "bench"); err != nil {
			return nil, err
		}
		defer os.RemoveAll(r.dir)
	}
	entries := restartKeys
	if s.Quick {
		entries = 2000
	}
	keys := make([]string, entries)
	for i := range keys {
		keys[i] = numberedKey(i).Name
	}
	ready := func(i int) error { return r.nodes[i].WaitMembers(ctx, 3) }
	start := func(i int) error { return r.start(ctx, i) }
	getAll := func() error {
		_, err := r.caches[1].GetMany(ctx, keys)
		return err
	}
	if err := errors.Join(r.each(start), r.each(ready), getAll()); err != nil {
		return nil, err
	}
	time.Sleep(2 * time.Second) // wait for the loaded values to be replicated

	changed := make(map[string][]byte)
	for _, key := range keys[:entries/100] {
		changed[key] = restartValue("changed " + key)
	}
	if err := errors.Join(r.nodes[0].Shutdown(ctx), r.caches[1].SetMany(ctx, changed)); err != nil {
		return nil, err
	}
	time.Sleep(2 * time.Second) // wait for the remaining nodes to re-replicate
	before := syncBytes(r.nodes[1:]...)
	if err := errors.Join(start(0), r.each(ready)); err != nil {
		return nil, err
	}
	time.Sleep(2 * time.Second) // wait for the restarted node to sync
	f := Figures{"copied": 100 * float64(syncBytes(r.nodes[:]...)-before) / float64(entries*restartSize)}

	if err := r.each(func(i int) error { return r.nodes[i].Shutdown(ctx) }); err != nil {
		return nil, err
	}
	if err := errors.Join(r.each(start), r.each(ready)); err != nil {
		return nil, err
	}
	r.loads.Store(0)
	if err := getAll(); err != nil {
		return nil, err
	}
	f["loaded"] = 100 * float64(r.loads.Load()) / float64(entries)
	return f, nil
}
