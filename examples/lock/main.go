// Lock starts five peers, as processes of their own on this machine, that share a lock and get the same orders. The one that
// has the lock writes into a book. It is killed with kill -9 once while it has the lock; another time it is cut off from the
// others, does not notice, and goes on writing. The example prints who had the lock when, and checks that no two had it at
// a time, that no order was charged twice, and that no more gifts went with orders than a quota allows.
//
// It ends by itself, with status 0 if all is as promised, and leaves nothing behind.
//
// What a program does for that is in worker.go. The rest is the story (main.go) and a link that can be cut (cable.go).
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
)

const (
	wholeTime = time.Minute
	calmTime  = 2 * time.Second
	cutTime   = 4 * time.Second
	orders    = 300
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := show
	if name := os.Getenv(asWorker); name != "" {
		signal.Ignore(os.Interrupt) // Ctrl-C is for the parent, which then ends its workers
		run = func(ctx context.Context) error { return work(ctx, name) }
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "lock:", err)
		os.Exit(1)
	}
}

// A book is what the lock protects. It takes an entry only with the latest token that it has seen, or a later one.
type book struct {
	began time.Time
	ready chan struct{} // gets a token of each worker

	mu       sync.Mutex
	latest   peercache.Version // guarded by mu, as all below
	holder   string
	since    time.Time // holder got the lock
	holds    []hold
	entries  int
	refused  int
	gifts    int
	charged  map[string]string // the worker by order
	problems []error
}

// A hold is a time in which a worker surely had the lock, in Unix nanoseconds: from when it heard so, until it gave the lock
// back or that could expire.
type hold struct {
	name        string
	from, until int64
}

// hear takes a line that a worker printed.
func (b *book) hear(name, line string) {
	what, rest, _ := strings.Cut(line, " ")
	b.mu.Lock()
	defer b.mu.Unlock()
	switch what {
	case "ready":
		b.ready <- struct{}{}
	case "has":
		b.holder, b.since = name, time.Now()
		b.say("%s has the lock", name)
	case "held":
		h := hold{name: name}
		if _, err := fmt.Sscan(rest, &h.from, &h.until); err != nil {
			b.problems = append(b.problems, err)
		}
		for _, other := range b.holds {
			if max(h.from, other.from) < min(h.until, other.until) {
				b.problems = append(b.problems, fmt.Errorf("%s and %s had the lock at the same time", other.name, name))
			}
		}
		b.holds = append(b.holds, h)
	case "writes":
		var token peercache.Version
		if err := token.UnmarshalText([]byte(rest)); err != nil {
			b.problems = append(b.problems, err)
		}
		if token.Compare(b.latest) < 0 {
			if b.refused++; b.refused == 1 {
				b.say("%s still writes; the book refuses it: %s got the lock after it", name, b.holder)
			}
			return
		}
		b.latest = token
		b.entries++
	case "charged":
		if other, twice := b.charged[rest]; twice {
			b.problems = append(b.problems, fmt.Errorf("order %s was charged by %s and by %s", rest, other, name))
		}
		b.charged[rest] = name
	case "gift":
		b.gifts++
	default:
		b.problems = append(b.problems, fmt.Errorf("%s: %s", name, line))
	}
}

// say prints what happened. The caller holds mu.
func (b *book) say(format string, args ...any) {
	fmt.Printf("%5.1f s  %s\n", time.Since(b.began).Seconds(), fmt.Sprintf(format, args...))
}

// A worker is one of the processes, as the parent has it.
type worker struct {
	name string
	*child.Process
}

func (w *worker) tell(line string) { _, _ = fmt.Fprintln(w.Stdin, line) } // one that was killed hears nothing

func start(name string, join []string, b *book) (*worker, error) {
	process, err := child.Start(asWorker+"="+name, joinThem+"="+strings.Join(join, ","))
	if err != nil {
		return nil, err
	}
	go func() {
		for lines := bufio.NewScanner(process.Stdout); lines.Scan(); {
			b.hear(name, lines.Text())
		}
	}()
	return &worker{name, process}, nil
}

// show is the whole story.
func show(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, wholeTime, fmt.Errorf("it took longer than %v", wholeTime))
	defer cancel()
	names := []string{"anna", "bert", "cora", "dora", "emil"}
	fmt.Print("Five processes share a lock, and get the same orders.\n\n")
	b := &book{began: time.Now(), ready: make(chan struct{}, len(names)), charged: make(map[string]string)}
	join, err := freeAddrs(len(names))
	if err != nil {
		return err
	}
	workers := make(map[string]*worker)
	defer func() {
		for _, w := range workers {
			w.Kill()
		}
	}()
	for i, name := range names {
		if workers[name], err = start(name, append([]string{join[i]}, join...), b); err != nil {
			return err
		}
	}
	for range names {
		select {
		case <-b.ready:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	go func() {
		for i := range orders { // each worker gets each, as if a client asked again and again
			for _, w := range workers {
				w.tell(fmt.Sprint("order ", i))
			}
			time.Sleep(30 * time.Millisecond)
		}
	}()
	time.Sleep(calmTime)
	holder, err := b.surprise(ctx, "is killed")
	if err != nil {
		return err
	}
	if err := workers[holder].Signal(os.Kill); err != nil {
		return err
	}
	time.Sleep(2 * calmTime)
	if holder, err = b.surprise(ctx, "is cut off from the others, and does not notice"); err != nil {
		return err
	}
	lost := workers[holder]
	lost.tell("cut")
	time.Sleep(cutTime)
	b.mu.Lock()
	b.say("%s reaches the others again", lost.name)
	b.mu.Unlock()
	lost.tell("mend")
	time.Sleep(calmTime)
	return b.close(ctx)
}

// surprise waits until a worker has just got the lock, and says what happens to it.
func (b *book) surprise(ctx context.Context, what string) (holder string, err error) {
	for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
		b.mu.Lock()
		if time.Since(b.since) < holdTime/2 {
			defer b.mu.Unlock()
			b.say("%s %s", b.holder, what)
			return b.holder, nil
		}
		b.mu.Unlock()
	}
	return "", context.Cause(ctx)
}

// close says what came of all that.
func (b *book) close(ctx context.Context) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	fmt.Printf("\n%d entries in the book, %d refused. %d of %d orders were charged, none of them twice.\n", b.entries, b.refused, len(b.charged), orders)
	fmt.Printf("%d of them got a gift; there were %d.\n", b.gifts, gifts)
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case len(b.problems) > 0:
		return errors.Join(b.problems...)
	case b.gifts > gifts:
		return errors.New("more gifts were given than there were")
	case b.refused == 0:
		return errors.New("nothing was refused: was nobody cut off?")
	}
	fmt.Println("No two had the lock at the same time.")
	return b.missing()
}

// missing is an error if orders were charged by nobody, but for those that the process which was killed was about to charge.
func (b *book) missing() error {
	if missing := orders - len(b.charged); missing > 3 {
		return fmt.Errorf("%d orders were charged by nobody", missing)
	}
	return nil
}
