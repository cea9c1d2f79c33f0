package lock_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/lock"
)

func Example() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{Consensus: consensus.New(consensus.Options{})})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	locks, err := lock.New(node, "jobs", 10*time.Second)
	if err != nil {
		log.Panic(err)
	}
	defer locks.Close()

	lease, err := locks.Lock(ctx, "invoices")
	if err != nil {
		log.Panic(err)
	}
	_, err = locks.TryLock(ctx, "invoices")
	fmt.Println(err)
	fmt.Println(lease.Unlock(ctx))
	// Output:
	// lock: held by another caller
	// <nil>
}

// Every process runs this code at each tick of its schedule, and one process gets true.
func ExampleLocker_Once() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{Consensus: consensus.New(consensus.Options{})})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	locks, err := lock.New(node, "jobs", 10*time.Second)
	if err != nil {
		log.Panic(err)
	}
	defer locks.Close()

	// Three calls of an hourly job, each a little after its tick.
	noon := time.Date(2030, time.May, 1, 12, 0, 0, 0, time.UTC)
	for _, delay := range []time.Duration{time.Millisecond, 2 * time.Second, time.Hour + time.Millisecond} {
		now := noon.Add(delay)
		key := "report/" + now.Truncate(time.Hour).UTC().Format(time.RFC3339)
		first, err := locks.Once(ctx, key, 24*time.Hour)
		if err != nil {
			log.Panic(err)
		}
		fmt.Println(key, first)
	}
	// Output:
	// report/2030-05-01T12:00:00Z true
	// report/2030-05-01T12:00:00Z false
	// report/2030-05-01T13:00:00Z true
}

// The process that holds a lock is the leader. The other processes wait in Lock, and
// one of them takes over when the leader resigns, dies or is cut off.
func Example_leaderElection() {
	node, err := peercache.Start(context.Background(), peercache.Config{Consensus: consensus.New(consensus.Options{})})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	locks, err := lock.New(node, "elections", 10*time.Second)
	if err != nil {
		log.Panic(err)
	}
	defer locks.Close()

	// campaign calls lead whenever this process becomes the leader, until ctx ends.
	// lead must return when its context ends. It should send the token with its
	// writes, because a paused leader does not notice at once that it was replaced.
	campaign := func(ctx context.Context, lead func(context.Context, peercache.Version)) error {
		for ctx.Err() == nil {
			lease, err := locks.Lock(ctx, "leader")
			if err != nil {
				return err
			}
			term, cancel := context.WithCancel(lease.Context())
			stop := context.AfterFunc(ctx, cancel)
			lead(term, lease.Token())
			stop()
			cancel()
			// Unlock only after lead has returned, so that two terms do not overlap.
			if err := lease.Unlock(context.WithoutCancel(ctx)); err != nil {
				log.Print("leadership ended: ", err)
			}
		}
		return ctx.Err()
	}

	// Each candidate stands for a process.
	elected := make(chan string)
	start := func(name string) (shutDown func()) {
		ctx, cancel := context.WithCancel(context.Background())
		var wg sync.WaitGroup
		wg.Go(func() {
			err := campaign(ctx, func(term context.Context, _ peercache.Version) {
				elected <- name
				<-term.Done()
				fmt.Println(name, "resigns")
			})
			if !errors.Is(err, context.Canceled) {
				log.Print(err)
			}
		})
		return func() {
			cancel()
			wg.Wait()
		}
	}
	shutDownA := start("a")
	fmt.Println(<-elected, "leads")
	shutDownB := start("b")
	shutDownA()
	fmt.Println(<-elected, "leads")
	shutDownB()
	// Output:
	// a leads
	// a resigns
	// b leads
	// b resigns
}
