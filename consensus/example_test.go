package consensus_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// This example uses a linearizable cache as a lock that only one worker can
// hold at a time.
func ExampleNew() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{Consensus: consensus.New(consensus.Options{})})
	if err != nil {
		panic(err)
	}
	defer node.Close()
	locks, err := peercache.New(node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
	if err != nil {
		panic(err)
	}

	err = locks.Set(ctx, "invoice 7", "worker a", peercache.IfAbsent())
	fmt.Println("a has it:", err == nil)
	err = locks.Set(ctx, "invoice 7", "worker b", peercache.IfAbsent())
	fmt.Println("b has it:", err == nil, errors.Is(err, peercache.ErrConflict))
	// Output:
	// a has it: true
	// b has it: false true
}
