package lock_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/lock"
)

func Example() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{Consensus: consensus.New(consensus.Options{})})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Close()
	locks, err := lock.New(node, "jobs", 10*time.Second)
	if err != nil {
		log.Fatal(err)
	}
	defer locks.Close()

	lease, err := locks.Lock(ctx, "invoices")
	if err != nil {
		log.Fatal(err)
	}
	_, err = locks.TryLock(ctx, "invoices")
	fmt.Println(err)
	fmt.Println(lease.Unlock(ctx))
	// Output:
	// lock: held by another caller
	// <nil>
}
