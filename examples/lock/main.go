// Lock builds a distributed lock, idempotency keys and a quota on Linearizable
// caches.
//
// It starts five workers as child processes. They compete for a lock, and the
// holder appends entries to a ledger. One holder is killed with SIGKILL.
// Another is partitioned from the cluster and keeps writing after its lock has
// expired, so the ledger uses fencing tokens to reject those writes. Meanwhile
// every worker receives the same stream of orders, and the first orders get a
// free gift.
//
// The program prints a timeline of lock holders. It checks that no two workers
// held the lock at once, that no order was charged twice, and that the gift
// quota was not exceeded. The exit status is 0 if all checks pass.
//
// The code to copy into your own program is in worker.go. The file main.go
// drives the demonstration, and link.go simulates the partition.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/examples/internal/child"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	demoTimeout   = time.Minute
	steadyTime    = 2 * time.Second
	partitionTime = 4 * time.Second
	orders        = 300
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := runDemo
	if name := os.Getenv(nameEnv); name != "" {
		signal.Ignore(os.Interrupt) // the parent handles Ctrl-C and stops its workers
		run = func(ctx context.Context) error { return runWorker(ctx, name) }
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "lock:", err)
		os.Exit(1)
	}
}

// A ledger is the resource that the lock protects. It rejects an entry whose
// fencing token is older than the newest token it has seen. It also records the
// workers' other events for the final checks.
type ledger struct {
	start time.Time
	ready chan struct{} // receives one value per worker that is ready

	// mu guards the fields below.
	mu       sync.Mutex
	latest   peercache.Version // newest fencing token seen
	holder   string
	since    time.Time // when holder acquired the lock
	holds    []hold
	entries  int
	rejected int
	gifts    int
	charged  map[string]string // name of the charging worker, by order ID
	problems []error
}

// A hold is an interval, in Unix nanoseconds, during which a worker certainly
// held the lock. It starts when the Set call that acquired the lock returned.
// It ends when the worker released the lock, or at the earliest time that the
// lock could have expired.
type hold struct {
	name        string
	from, until int64
}

// handleLine processes one line of output from the named worker.
func (l *ledger) handleLine(name, line string) {
	event, rest, _ := strings.Cut(line, " ")
	l.mu.Lock()
	defer l.mu.Unlock()
	switch event {
	case "ready":
		l.ready <- struct{}{}
	case "acquired":
		l.holder, l.since = name, time.Now()
		l.logf("%s acquired the lock", name)
	case "held":
		h := hold{name: name}
		if _, err := fmt.Sscan(rest, &h.from, &h.until); err != nil {
			l.problems = append(l.problems, err)
		}
		for _, other := range l.holds {
			if max(h.from, other.from) < min(h.until, other.until) {
				l.problems = append(l.problems,
					fmt.Errorf("%s and %s held the lock at the same time", other.name, name))
			}
		}
		l.holds = append(l.holds, h)
	case "writes":
		var token peercache.Version
		if err := token.UnmarshalText([]byte(rest)); err != nil {
			l.problems = append(l.problems, err)
		}
		if token.Compare(l.latest) < 0 {
			if l.rejected++; l.rejected == 1 {
				l.logf("%s's write is rejected: %s has a newer fencing token", name, l.holder)
			}
			return
		}
		l.latest = token
		l.entries++
	case "charged":
		if other, twice := l.charged[rest]; twice {
			l.problems = append(l.problems,
				fmt.Errorf("order %s was charged by both %s and %s", rest, other, name))
		}
		l.charged[rest] = name
	case "gift":
		l.gifts++
	default:
		l.problems = append(l.problems, fmt.Errorf("%s: %s", name, line))
	}
}

// logf prints a line of the timeline. The caller must hold l.mu.
func (l *ledger) logf(format string, args ...any) {
	fmt.Printf("%5.1f s  %s\n", time.Since(l.start).Seconds(), fmt.Sprintf(format, args...))
}

// A worker is the parent's handle on a child process that runs runWorker.
type worker struct {
	name string
	*child.Process
}

// send sends a command to the worker. It ignores errors, because the worker may
// have been killed.
func (w *worker) send(line string) { _, _ = fmt.Fprintln(w.Stdin, line) }

// startWorker starts a worker process and passes its output to the ledger.
func startWorker(name string, join []string, l *ledger) (*worker, error) {
	process, err := child.Start(nameEnv+"="+name, joinEnv+"="+strings.Join(join, ","))
	if err != nil {
		return nil, err
	}
	go func() {
		for lines := bufio.NewScanner(process.Stdout); lines.Scan(); {
			l.handleLine(name, lines.Text())
		}
	}()
	return &worker{name, process}, nil
}

// runDemo runs the demonstration in the parent process.
func runDemo(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, demoTimeout,
		fmt.Errorf("timed out after %v", demoTimeout))
	defer cancel()
	names := []string{"anna", "bert", "cora", "dora", "emil"}
	fmt.Print("Five processes compete for a lock and receive the same orders.\n\n")
	l := &ledger{start: time.Now(), ready: make(chan struct{}, len(names)), charged: make(map[string]string)}
	join, release, err := loopback.Reserve(len(names))
	if err != nil {
		return err
	}
	defer release()
	workers := make(map[string]*worker)
	defer func() {
		for _, w := range workers {
			w.Kill()
		}
	}()
	for i, name := range names {
		if workers[name], err = startWorker(name, append([]string{join[i]}, join...), l); err != nil {
			return err
		}
	}
	for range names {
		select {
		case <-l.ready:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	go func() {
		// Send every order to every worker, as if a client kept retrying.
		for i := range orders {
			for _, w := range workers {
				w.send(fmt.Sprint("order ", i))
			}
			time.Sleep(30 * time.Millisecond)
		}
	}()
	time.Sleep(steadyTime)
	holder, err := l.announceFault(ctx, "is killed")
	if err != nil {
		return err
	}
	if err := workers[holder].Signal(os.Kill); err != nil {
		return err
	}
	time.Sleep(2 * steadyTime)
	if holder, err = l.announceFault(ctx, "is partitioned but keeps writing"); err != nil {
		return err
	}
	isolated := workers[holder]
	isolated.send("disconnect")
	time.Sleep(partitionTime)
	l.mu.Lock()
	l.logf("%s is reconnected", isolated.name)
	l.mu.Unlock()
	isolated.send("reconnect")
	time.Sleep(steadyTime)
	return l.summarize(ctx)
}

// announceFault waits for the next worker to acquire the lock and returns that
// worker's name. It also logs the fault that the caller is about to inject.
func (l *ledger) announceFault(ctx context.Context, fault string) (holder string, err error) {
	for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
		l.mu.Lock()
		if time.Since(l.since) < holdTime/2 {
			defer l.mu.Unlock()
			l.logf("%s %s", l.holder, fault)
			return l.holder, nil
		}
		l.mu.Unlock()
	}
	return "", context.Cause(ctx)
}

// summarize prints the totals and returns an error if any check failed.
func (l *ledger) summarize(ctx context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	fmt.Printf("\nThe ledger accepted %d entries and rejected %d.\n", l.entries, l.rejected)
	fmt.Printf("%d of %d orders were charged, with %d violations such as double charges.\n",
		len(l.charged), orders, len(l.problems))
	fmt.Printf("%d orders got a gift; the quota was %d.\n", l.gifts, giftQuota)
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case len(l.problems) > 0:
		return errors.Join(l.problems...)
	case l.gifts > giftQuota:
		return errors.New("gift quota exceeded")
	case l.rejected == 0:
		return errors.New("the ledger rejected no writes from the partitioned worker")
	}
	fmt.Println("No two processes held the lock at the same time.")
	return l.checkMissing()
}

// checkMissing returns an error if orders were left uncharged. It tolerates a
// few, because the killed worker may have claimed orders that it had not yet
// charged.
func (l *ledger) checkMissing() error {
	if missing := orders - len(l.charged); missing > 3 {
		return fmt.Errorf("%d orders were never charged", missing)
	}
	return nil
}
