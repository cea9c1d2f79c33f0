package ratelimit_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/ratelimit"
)

func Example() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{}) // add Listen, Join and Secret for a cluster
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	logins, err := ratelimit.New(node, "logins", 2, time.Hour)
	if err != nil {
		log.Panic(err)
	}
	for range 3 {
		result, err := logins.Allow(ctx, "anna")
		if err != nil {
			log.Panic(err)
		}
		fmt.Println(result.Allowed, result.Remaining, result.RetryAfter.Round(time.Hour))
	}
	// Output:
	// true 1 0s
	// true 0 0s
	// false 0 1h0m0s
}
