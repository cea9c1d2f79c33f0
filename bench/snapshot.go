package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/loopback"
	"github.com/peercache/peercache/snapshot"
)

const (
	snapshotValueSize = 1000 // value size in bytes
	snapshotEntries   = 1_000_000
)

// snapshotSection measures how fast a process saves its data to disk and
// restores it.
func snapshotSection() *Section {
	return &Section{
		Name:  "snapshot",
		Title: "Snapshots",
		Text: fmt.Sprintf("One process saves %d values of %d random bytes, first idle and then during Gets, and "+
			"restores them.",
			snapshotEntries, snapshotValueSize),
		Contenders: []string{"peercache", "redis"},
		Rounds:     3,
		Columns: []Column{
			{Figure: "write", Heading: "save, MB/s", HigherIsBetter: true},
			{Figure: "load", Heading: "restore, MB/s", HigherIsBetter: true},
			{Figure: "size", Heading: "file size, MB"},
			{Figure: "rest", Heading: "Get p99 before, µs", NoRatio: true},
			{Figure: "busy", Heading: "Get p99 during save, µs", NoRatio: true},
			{Figure: "more", Heading: "p99 increase, %", NoRatio: true},
		},
		Measure: measureSnapshot,
		Serve:   serveSnapshotter,
	}
}

// A snapshotter is a cache server that can save its contents to a file.
type snapshotter interface {
	addr() string
	fill(ctx context.Context, keys []string, value func() []byte) error
	save(ctx context.Context) error
	// load restarts the server with an empty cache and restores the saved file.
	load(ctx context.Context) error
	close()
}

func measureSnapshot(contender string, s Settings) (f Figures, err error) {
	if contender == "redis" {
		if _, err := exec.LookPath("redis-server"); err != nil {
			return nil, err
		}
	}
	dir, err := os.MkdirTemp("", "bench")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	srv, err := startServer("snapshot", contender, nil, dir)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, srv.stop()) }()
	entries := snapshotEntries
	if s.Quick {
		entries = 5000
	}
	request := func(verb string) (time.Duration, error) {
		line, err := srv.request(verb)
		if err != nil {
			return 0, err
		}
		micros, err := strconv.Atoi(line)
		if err != nil {
			return 0, fmt.Errorf("%s: %s", verb, line)
		}
		return time.Duration(micros) * time.Microsecond, nil
	}
	if _, err := request(fmt.Sprint("fill ", entries)); err != nil {
		return nil, err
	}
	wrote, err := request("save")
	if err != nil {
		return nil, err
	}
	d := newData(snapshotValueSize)
	d.Keys = d.Keys[:min(len(d.Keys), entries)]
	dial := dialPeercache(plaintext)
	if contender == "redis" {
		dial = dialGoRedis
	}
	g, err := dial(d, srv.readyLine)
	if err != nil {
		return nil, err
	}
	defer g.Close()
	rest, err := getWhile(g, d, func() error {
		time.Sleep(4 * s.Time)
		return nil
	})
	if err != nil {
		return nil, err
	}
	busy, err := getWhile(g, d, func() error {
		_, err := request("save")
		return err
	})
	if err != nil {
		return nil, err
	}
	loaded, err := request("load")
	if err != nil {
		return nil, err
	}
	megabytes := float64(entries) * snapshotValueSize / 1e6
	f = Figures{
		"write": megabytes / wrote.Seconds(),
		"load":  megabytes / loaded.Seconds(),
		"rest":  rest,
		"busy":  busy,
		"more":  100 * (busy/rest - 1),
	}
	if info, err := os.Stat(filepath.Join(dir, snapshotFile)); err == nil {
		f["size"] = float64(info.Size()) / 1e6
	}
	return f, nil
}

// getWhile calls the function do and issues sequential Gets for as long as that
// call runs. It returns the 99th percentile latency of the Gets in
// microseconds.
func getWhile(g Getter, d Data, do func() error) (float64, error) {
	ended := make(chan error, 1)
	go func() { ended <- do() }()
	// Preallocate the samples to avoid growing the slice during the timed loop.
	all := latencies{times: make([]time.Duration, 0, 1<<20)}
	draw := rand.New(rand.NewPCG(1, 7))
	for {
		start := time.Now()
		n, err := g.Get(context.Background(), d.Keys[draw.IntN(len(d.Keys))])
		all.times = append(all.times, time.Since(start))
		if err == nil && n != d.Size {
			err = fmt.Errorf("got a value of %d bytes, want %d", n, d.Size)
		}
		if err != nil {
			return 0, errors.Join(err, <-ended)
		}
		select {
		case err := <-ended:
			slices.Sort(all.times)
			return float64(all.quantile(0.99).Nanoseconds()) / 1e3, err
		default:
		}
	}
}

const snapshotFile = "saved"

// serveSnapshotter reads the commands "fill", "save" and "load" from standard
// input, one per line. For each command, it prints either the elapsed
// microseconds or an error.
func serveSnapshotter(contender string, args []string) error {
	open := openPeercacheSnapshotter
	if contender == "redis" {
		open = openRedisSnapshotter
	}
	ctx := context.Background()
	v, err := open(ctx, args[0])
	if err != nil {
		return err
	}
	defer v.close()
	fmt.Println(v.addr())
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		verb, count, _ := strings.Cut(in.Text(), " ")
		start := time.Now()
		switch verb {
		case "fill":
			err = populate(ctx, v, count)
		case "save":
			err = v.save(ctx)
		case "load":
			err = v.load(ctx)
		}
		if err != nil {
			fmt.Println(strings.ReplaceAll(err.Error(), "\n", "; "))
			continue
		}
		fmt.Println(time.Since(start).Microseconds())
	}
	return nil
}

func populate(ctx context.Context, v snapshotter, count string) error {
	entries, err := strconv.Atoi(count)
	if err != nil {
		return err
	}
	random := rand.NewChaCha8([32]byte{1})
	for first := 0; first < entries; first += 1000 {
		keys := make([]string, min(1000, entries-first))
		for i := range keys {
			keys[i] = numberedKey(first + i).Name
		}
		err := v.fill(ctx, keys, func() []byte {
			value := make([]byte, snapshotValueSize)
			random.Read(value)
			return value
		})
		if err != nil {
			return err
		}
	}
	return nil
}

type peercacheSnapshotter struct {
	node  *peercache.Node
	cache *peercache.Cache[[]byte]
	file  string
}

func openPeercacheSnapshotter(ctx context.Context, dir string) (snapshotter, error) {
	v := &peercacheSnapshotter{file: filepath.Join(dir, snapshotFile)}
	return v, v.open(ctx)
}

func (v *peercacheSnapshotter) open(ctx context.Context) (err error) {
	if v.node, err = peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", MaxBytes: 4 << 30}); err != nil {
		return err
	}
	v.cache, err = peercache.New(v.node, "bench", peercache.Options[[]byte]{})
	return err
}

func (v *peercacheSnapshotter) addr() string { return v.node.Addr() }

func (v *peercacheSnapshotter) close() { v.node.Close() }

func (v *peercacheSnapshotter) fill(ctx context.Context, keys []string, value func() []byte) error {
	values := make(map[string][]byte, len(keys))
	for _, key := range keys {
		values[key] = value()
	}
	return v.cache.SetMany(ctx, values)
}

func (v *peercacheSnapshotter) save(ctx context.Context) error {
	file, err := os.Create(v.file)
	if err != nil {
		return err
	}
	_, err = v.node.Snapshot(ctx, file, snapshot.Options{})
	return errors.Join(err, file.Sync(), file.Close())
}

func (v *peercacheSnapshotter) load(ctx context.Context) error {
	v.close()
	if err := v.open(ctx); err != nil {
		return err
	}
	file, err := os.Open(v.file)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = v.node.Restore(ctx, file, snapshot.RestoreOptions{})
	return err
}

type redisSnapshotter struct {
	dir  string
	port string
	cmd  *exec.Cmd
	c    *redis.Client

	release func() // ends the reservation of the port
}

func openRedisSnapshotter(ctx context.Context, dir string) (snapshotter, error) {
	addrs, release, err := loopback.Reserve(1)
	if err != nil {
		return nil, err
	}
	_, port, _ := strings.CutLast(addrs[0], ":")
	v := &redisSnapshotter{dir: dir, port: port, release: release}
	return v, v.open(ctx)
}

// open starts redis-server and waits until it has loaded its snapshot file.
func (v *redisSnapshotter) open(ctx context.Context) error {
	v.cmd = exec.Command("redis-server", "--port", v.port, "--bind", "127.0.0.1",
		"--save", "", "--dir", v.dir, "--dbfilename", snapshotFile)
	if err := v.cmd.Start(); err != nil {
		return err
	}
	v.c = redis.NewClient(&redis.Options{Addr: v.addr(), ReadTimeout: time.Minute})
	for range 12_000 {
		if v.c.Ping(ctx).Err() == nil {
			return nil
		}
		time.Sleep(10 * time.Millisecond)
	}
	return errors.New("redis-server did not become ready")
}

func (v *redisSnapshotter) addr() string { return "127.0.0.1:" + v.port }

func (v *redisSnapshotter) close() {
	v.stop()
	v.release()
}

// stop kills redis-server.
func (v *redisSnapshotter) stop() {
	v.c.Close()
	_ = v.cmd.Process.Kill()
	_ = v.cmd.Wait()
}

func (v *redisSnapshotter) fill(ctx context.Context, keys []string, value func() []byte) error {
	_, err := v.c.Pipelined(ctx, func(p redis.Pipeliner) error {
		for _, key := range keys {
			p.Set(ctx, key, value(), 0)
		}
		return nil
	})
	return err
}

func (v *redisSnapshotter) save(ctx context.Context) error {
	if err := v.c.BgSave(ctx).Err(); err != nil {
		return err
	}
	for {
		info, err := v.c.Info(ctx, "persistence").Result()
		if err != nil || strings.Contains(info, "rdb_bgsave_in_progress:0") {
			return err
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func (v *redisSnapshotter) load(ctx context.Context) error {
	v.stop()
	return v.open(ctx)
}
