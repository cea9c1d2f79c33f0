// Backup shows how to back up a running cluster to a file and restore it.
//
// It starts three peers as child processes and takes a snapshot while writers
// increment counters in the cache. It then kills all three peers with SIGKILL,
// restores the snapshot into a new cluster of two peers, and checks that every
// counter is at least as recent as it was when the backup began and that
// deleted keys stay deleted. The exit status is 0 if all checks pass.
//
// The code to copy into your own program is in backUp and restore.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/snapshot"
)

const (
	demoTimeout = time.Minute
	counters    = 20_000
	deleted     = 1000 // keys deleted before the backup begins
	writers     = 8
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := runDemo
	if _, isPeer := os.LookupEnv(joinEnv); isPeer {
		signal.Ignore(os.Interrupt) // the parent handles Ctrl-C and stops its peers
		run = runPeer
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "backup:", err)
		os.Exit(1)
	}
}

// backUp writes a snapshot of the whole cluster to the named file. It can be
// called on any node, and the cluster keeps serving reads and writes meanwhile.
func backUp(ctx context.Context, node *peercache.Node, name string) (snapshot.Info, error) {
	// Only the owner may read the file. An existing file would keep its mode.
	file, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return snapshot.Info{}, err
	}
	info, err := node.Snapshot(ctx, file, snapshot.Options{
		Scope:    snapshot.Cluster,
		Progress: progress("backup"),
	})
	return info, errors.Join(err, file.Close())
}

// restore loads the named snapshot file into the cluster. The cluster need not
// have the same members as the one that was backed up.
func restore(ctx context.Context, node *peercache.Node, name string) (snapshot.RestoreInfo, error) {
	file, err := os.Open(name)
	if err != nil {
		return snapshot.RestoreInfo{}, err
	}
	defer file.Close()
	return node.Restore(ctx, file, snapshot.RestoreOptions{Progress: progress("restore")})
}

// runDemo runs the demonstration in the parent process.
func runDemo(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, demoTimeout,
		fmt.Errorf("timed out after %v", demoTimeout))
	defer cancel()
	dir, err := os.MkdirTemp("", "peercache-backup")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	name := filepath.Join(dir, "cluster.pcs")

	before, after, err := backUpAndKill(ctx, name)
	if err != nil {
		return err
	}
	peers, node, cache, err := startCluster(ctx, 2)
	if err != nil {
		return err
	}
	defer killAll(peers)
	defer node.Close()
	info, err := restore(ctx, node, name)
	if err != nil {
		return err
	}
	printRow("restore into a new cluster of two peers", info.Entries, info.Took)
	return verify(ctx, cache, before, after)
}

// backUpAndKill populates a cluster of three peers, takes a backup while writes
// are running, and then kills the peers. It returns the values of the counters
// before and after the backup.
func backUpAndKill(ctx context.Context, name string) (before, after []int64, err error) {
	peers, node, cache, err := startCluster(ctx, 3)
	if err != nil {
		return nil, nil, err
	}
	defer killAll(peers)
	defer node.Close()
	fmt.Printf("Three peers store %d counters, which %d writers update continuously.\n\n",
		counters, writers)
	fmt.Printf("%-47s %9s %9s\n", "", "entries", "time")
	if err := populate(ctx, cache); err != nil {
		return nil, nil, err
	}
	w := startWorkload(ctx, cache)
	before = loadAll(&w.acked)
	info, err := backUp(ctx, node, name)
	after = loadAll(&w.started)
	if err := errors.Join(err, w.stop()); err != nil {
		return nil, nil, err
	}
	var concurrent int64
	for i := range after {
		concurrent += after[i] - before[i]
	}
	printRow("backup", info.Entries, info.Took)
	fmt.Printf("    %d KiB file; %d writes ran during the backup\n", info.Bytes>>10, concurrent)
	killAll(peers)
	fmt.Println("kill -9 all three peers")
	return before, after, nil
}

// populate sets every counter to zero. It also writes and deletes some extra
// keys, which must still be absent after the restore.
func populate(ctx context.Context, cache *peercache.Cache[int64]) error {
	values := make(map[string]int64, counters+deleted)
	deletedKeys := make([]string, deleted)
	for i := range counters {
		values[strconv.Itoa(i)] = 0
	}
	for i := range deletedKeys {
		deletedKeys[i] = fmt.Sprint("deleted-", i)
		values[deletedKeys[i]] = 0
	}
	if err := cache.SetMany(ctx, values); err != nil {
		return err
	}
	return cache.Delete(ctx, deletedKeys...)
}

// A workload is a set of goroutines that repeatedly increment the counters.
// Each counter is written by only one goroutine.
type workload struct {
	acked   [counters]atomic.Int64 // value of the last completed write, per counter
	started [counters]atomic.Int64 // value of the last started write, per counter
	cancel  context.CancelFunc
	wg      sync.WaitGroup
	err     atomic.Pointer[error]
}

// startWorkload starts the writers. They run until stop is called.
func startWorkload(ctx context.Context, cache *peercache.Cache[int64]) *workload {
	w := new(workload)
	stopCtx, cancel := context.WithCancel(ctx)
	w.cancel = cancel
	for first := range writers {
		w.wg.Go(func() {
			for i := first; stopCtx.Err() == nil; i = (i + writers) % counters {
				next := w.started[i].Add(1)
				if err := cache.Set(ctx, strconv.Itoa(i), next); err != nil {
					w.err.Store(&err)
					return
				}
				w.acked[i].Store(next)
			}
		})
	}
	return w
}

// stop stops the writers and waits for them to exit. It returns an error if any
// write failed.
func (w *workload) stop() error {
	w.cancel()
	w.wg.Wait()
	if err := w.err.Load(); err != nil {
		return *err
	}
	return nil
}

// loadAll returns the current values of the counters.
func loadAll(all *[counters]atomic.Int64) []int64 {
	values := make([]int64, counters)
	for i := range all {
		values[i] = all[i].Load()
	}
	return values
}

// verify checks that each restored counter lies between its values before and
// after the backup, and that no deleted key has reappeared.
func verify(ctx context.Context, cache *peercache.Cache[int64], before, after []int64) error {
	keys := make([]string, 0, counters+deleted)
	for i := range counters {
		keys = append(keys, strconv.Itoa(i))
	}
	for i := range deleted {
		keys = append(keys, fmt.Sprint("deleted-", i))
	}
	values, err := cache.LookupMany(ctx, keys)
	if err != nil {
		return err
	}
	var same, later, wrong, resurrected int
	for i, key := range keys {
		v, ok := values[key]
		switch {
		case i >= counters && ok:
			resurrected++
		case i >= counters:
		case !ok || v < before[i] || v > after[i]:
			wrong++
		case v == before[i]:
			same++
		default:
			later++
		}
	}
	fmt.Printf("\n%-47s %9s\n", "restored value", "keys")
	fmt.Printf("%-47s %9d\n", "same as at the start of the backup", same)
	fmt.Printf("%-47s %9d\n", "written during the backup", later)
	fmt.Printf("%-47s %9d\n", "stale, missing or never written", wrong)
	fmt.Printf("%-47s %9d\n", "deleted before the backup but present", resurrected)
	if wrong+resurrected > 0 {
		return errors.New("restored data does not match the original cluster")
	}
	fmt.Println("\nAll checks passed.")
	return nil
}

func printRow(label string, entries int64, elapsed time.Duration) {
	fmt.Printf("%-47s %9d %7.2f s\n", label, entries, elapsed.Seconds())
}

// progress returns a callback that draws a progress bar, or nil if standard
// output is not a terminal.
func progress(label string) func(done, total int64) {
	info, err := os.Stdout.Stat()
	if err != nil || info.Mode()&os.ModeCharDevice == 0 || os.Getenv("TERM") == "dumb" {
		return nil
	}
	return func(done, total int64) {
		const width = 40
		full := int(width * min(done, total) / max(total, 1))
		fmt.Printf("\r%-10s [%s%s]\x1b[K\r", label, strings.Repeat("#", full), strings.Repeat(".", width-full))
	}
}
