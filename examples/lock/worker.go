package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

const (
	nameEnv = "LOCK_WORKER" // environment variable: the worker's name
	joinEnv = "LOCK_JOIN"   // environment variable: own address, then all addresses

	lockTTL   = time.Second // time until a dead holder's lock expires
	holdTime  = 400 * time.Millisecond
	giftQuota = 250 // number of orders that get a free gift
)

// runWorker runs a worker process. It competes for the lock and charges the
// orders that arrive on standard input.
func runWorker(ctx context.Context, name string) error {
	addrs := strings.Split(os.Getenv(joinEnv), ",")
	network := new(link)
	listener, err := network.listen(addrs[0])
	if err != nil {
		return err
	}
	node, err := peercache.Start(ctx, peercache.Config{
		Name: name, Listener: listener, DialContext: network.dial, Join: addrs[1:],
		// With a majority of the five workers, a partition cannot produce two
		// groups that both grant the lock.
		Consensus: consensus.New(consensus.Options{MinMembers: 3}),
		Logger:    slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer node.Close()
	// Wait for all the workers, so that they start to compete at the same time.
	if err := node.WaitMembers(ctx, len(addrs)-1); err != nil {
		return err
	}
	locks, err := peercache.New(node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
	if err != nil {
		return err
	}
	charged, err := peercache.New(node, "charged", peercache.Options[string]{
		Consistency: peercache.Linearizable,
		TTL:         24 * time.Hour,
	})
	if err != nil {
		return err
	}
	quotas, err := peercache.New(node, "quotas", peercache.Options[int]{Consistency: peercache.Linearizable})
	if err != nil {
		return err
	}
	if err := node.WaitReady(ctx); err != nil {
		return err
	}
	fmt.Println("ready")

	go func() {
		for ctx.Err() == nil {
			expires := time.Now().Add(lockTTL) // earliest time at which the lock can expire
			if token, ok := tryLock(ctx, locks, name); ok {
				fmt.Println("acquired")
				acquired := time.Now()
				writeEntries(token, network)
				fmt.Println("held", acquired.UnixNano(), min(time.Now().UnixNano(), expires.UnixNano()))
				// Release the lock. DeleteVersion has no effect if the lock has
				// expired and another worker has acquired it.
				_ = locks.DeleteVersion(ctx, "ledger", token)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch command, order, _ := strings.Cut(lines.Text(), " "); command {
		case "order":
			go func() {
				if charge(ctx, charged, order, name) && takeGift(ctx, quotas) {
					fmt.Println("gift")
				}
			}()
		case "disconnect":
			network.disconnect()
		case "reconnect":
			network.reconnect()
		}
	}
	return nil // the parent has exited
}

// tryLock acquires the lock if it is free. It returns a fencing token that is
// greater than the token of every previous holder.
func tryLock(ctx context.Context, locks *peercache.Cache[string], name string) (token peercache.Version, ok bool) {
	err := locks.Set(ctx, "ledger", name,
		peercache.IfAbsent(), peercache.WithTTL(lockTTL), peercache.ReportVersion(&token))
	return token, err == nil
}

// writeEntries writes to the ledger for holdTime, or for as long as the network
// is down. It deliberately ignores the lock's expiry, to imitate a process that
// was paused while holding the lock. The ledger is still safe because it checks
// the fencing token.
func writeEntries(token peercache.Version, network *link) {
	for start := time.Now(); time.Since(start) < holdTime || network.isDown(); time.Sleep(50 * time.Millisecond) {
		fmt.Println("writes", token)
	}
}

// charge charges an order unless another worker has already claimed it. It
// reports whether this worker made the charge.
func charge(ctx context.Context, charged *peercache.Cache[string], order, name string) bool {
	for retry := false; ctx.Err() == nil; retry = true {
		err := charged.Set(ctx, order, name, peercache.IfAbsent())
		if errors.Is(err, peercache.ErrConflict) {
			if !retry {
				return false
			}
			// An earlier attempt returned an error but may still have been
			// applied. Check which worker claimed the order.
			var owner string
			if owner, err = charged.Get(ctx, order); err == nil && owner != name {
				return false
			}
		}
		if err == nil {
			fmt.Println("charged", order) // a real service would take the payment here
			return true
		}
		// The outcome is unknown, probably because of a partition. Back off and
		// retry.
		time.Sleep(100 * time.Millisecond)
	}
	return false
}

// takeGift takes a gift from the quota and reports whether it succeeded. If an
// error occurs, the gift may count against the quota even though it is not
// given out. The reverse never happens, so the quota cannot be exceeded.
func takeGift(ctx context.Context, quotas *peercache.Cache[int]) bool {
	err := quotas.Update(ctx, "gifts", func(taken int, _ bool) (int, error) {
		if taken == giftQuota {
			return 0, errors.New("no gifts left")
		}
		return taken + 1, nil
	})
	return err == nil
}
