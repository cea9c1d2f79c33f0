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
	asWorker = "LOCK_WORKER" // the environment of a worker has its name there
	joinThem = "LOCK_JOIN"   // its own address, and those of all

	lockTime = time.Second // after which the lock is free, if its holder is gone
	holdTime = 400 * time.Millisecond
	gifts    = 250 // the first orders get one
)

// work is what a process does with the lock and with orders.
func work(ctx context.Context, name string) error {
	addrs := strings.Split(os.Getenv(joinThem), ",")
	link := new(cable)
	listener, err := link.listen(addrs[0])
	if err != nil {
		return err
	}
	node, err := peercache.Start(ctx, peercache.Config{
		Name: name, Listener: listener, DialContext: link.dial, Join: addrs[1:],
		Consensus: consensus.New(consensus.Options{}), Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer node.Close()
	// Without this a process that starts alone is a cluster of its own until it has found the others.
	if err := node.WaitMembers(ctx, len(addrs)-1); err != nil {
		return err
	}
	locks, err := peercache.New(node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
	if err != nil {
		return err
	}
	charged, err := peercache.New(node, "charged", peercache.Options[string]{Consistency: peercache.Linearizable, TTL: 24 * time.Hour})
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
			expires := time.Now().Add(lockTime) // at the earliest
			if token, ok := take(ctx, locks, name); ok {
				fmt.Println("has")
				got := time.Now()
				write(token, link)
				fmt.Println("held", got.UnixNano(), min(time.Now().UnixNano(), expires.UnixNano()))
				// If the lock is another's by now, this does nothing.
				_ = locks.DeleteVersion(ctx, "book", token)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch what, order, _ := strings.Cut(lines.Text(), " "); what {
		case "order":
			go func() {
				if charge(ctx, charged, order, name) && takeGift(ctx, quotas) {
					fmt.Println("gift")
				}
			}()
		case "cut":
			link.cut()
		case "mend":
			link.mend()
		}
	}
	return nil // the parent has gone
}

// take takes the lock if it is free. The token is greater than those of all who had it before.
func take(ctx context.Context, locks *peercache.Cache[string], name string) (token peercache.Version, ok bool) {
	err := locks.Set(ctx, "book", name, peercache.IfAbsent(), peercache.WithTTL(lockTime), peercache.ReportVersion(&token))
	return token, err == nil
}

// write writes into the book for a while. A good program would look at its clock and stop in time. This one does not, as a
// process that was stopped for a moment cannot: the book looks at the token.
func write(token peercache.Version, link *cable) {
	for began := time.Now(); time.Since(began) < holdTime || link.isCut(); time.Sleep(50 * time.Millisecond) {
		fmt.Println("writes", token)
	}
}

// charge charges an order unless another process does, or did, and reports whether it was this one.
func charge(ctx context.Context, charged *peercache.Cache[string], order, name string) bool {
	for tried := false; ctx.Err() == nil; tried = true {
		err := charged.Set(ctx, order, name, peercache.IfAbsent())
		if errors.Is(err, peercache.ErrConflict) {
			if !tried {
				return false
			}
			// An earlier attempt failed, and may have been applied all the same: who has the order?
			var by string
			if by, err = charged.Get(ctx, order); err == nil && by != name {
				return false
			}
		}
		if err == nil {
			fmt.Println("charged", order) // here the money moves
			return true
		}
		time.Sleep(100 * time.Millisecond) // this process is cut off: it can know nothing of the order
	}
	return false
}

// takeGift takes one of the gifts, if one is left. After an error it may be counted and not given, never the other way round.
func takeGift(ctx context.Context, quotas *peercache.Cache[int]) bool {
	err := quotas.Update(ctx, "gifts", func(taken int, _ bool) (int, error) {
		if taken == gifts {
			return 0, errors.New("none is left")
		}
		return taken + 1, nil
	})
	return err == nil
}
