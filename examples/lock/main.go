// Lock shows a distributed lock with fencing tokens.
//
// Three nodes compete for one lock. The first holder's node is stopped without unlocking,
// as in a crash. Its lease ends, and only then does the next node get the lock. The exit
// status is 0 if no two leases overlapped and each token was greater than the last.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/lock"
)

const (
	members = 3
	ttl     = 5 * time.Second // time until the lock of a dead holder becomes free
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	lockers := make(map[*peercache.Node]*lock.Locker)
	var join []string
	for i := range members { // A real service starts one node in each process.
		node, err := peercache.Start(ctx, peercache.Config{
			Name: fmt.Sprint("worker-", i), Listen: "127.0.0.1:0", Join: join,
			// With a majority, a partition cannot produce two consensus groups
			// that both grant the lock.
			Consensus: consensus.New(consensus.Options{MinMembers: members/2 + 1}),
			Logger:    slog.New(slog.DiscardHandler),
		})
		if err != nil {
			return err
		}
		defer node.Close()
		join = append(join, node.Addr())
		if lockers[node], err = lock.New(node, "locks", ttl); err != nil {
			return err
		}
		defer lockers[node].Close()
	}
	for node := range lockers {
		if err := errors.Join(node.WaitMembers(ctx, members), node.WaitReady(ctx)); err != nil {
			return err
		}
	}

	var last atomic.Pointer[lock.Lease]
	var workers errgroup.Group
	for node, locks := range lockers {
		workers.Go(func() error {
			lease, err := locks.Lock(ctx, "ledger")
			if err != nil {
				return err
			}
			name := node.Self().Name
			fmt.Println(name, "has the lock with token", lease.Token())
			previous := last.Swap(lease)
			if previous == nil {
				node.Close()
				<-lease.Context().Done() // Pass this context to the work that the lock protects.
				fmt.Println(name, "has crashed:", context.Cause(lease.Context()))
				return nil
			}
			if previous.Context().Err() == nil || previous.Token().Compare(lease.Token()) >= 0 {
				return errors.New("two leases overlap or are out of order")
			}
			return lease.Unlock(ctx)
		})
	}
	return workers.Wait()
}
