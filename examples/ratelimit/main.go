// Ratelimit implements a per-customer rate limit that applies across all
// instances of a service. Each customer's token bucket is stored in a
// Linearizable cache, so two instances can never take the same token.
//
// The program starts three nodes in one process, sends a burst of concurrent
// requests through all of them, and counts how many are allowed.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// A Bucket is one customer's token bucket. Each request consumes one token.
type Bucket struct {
	Tokens   float64
	Refilled time.Time
}

// A Limiter limits each customer to Rate requests per second on average, and
// allows bursts of up to Burst requests.
type Limiter struct {
	Buckets     *peercache.Cache[Bucket]
	Burst, Rate float64
}

var errLimit = errors.New("too many requests")

// Allow takes a token from the customer's bucket. It returns errLimit if the
// bucket is empty.
func (l *Limiter) Allow(ctx context.Context, customer string) error {
	// An idle bucket is full again after Burst/Rate seconds, so its entry can
	// expire then. Update calls the function again if another instance modifies
	// the bucket concurrently.
	refillTime := time.Duration(l.Burst / l.Rate * float64(time.Second))
	return l.Buckets.Update(ctx, customer, func(b Bucket, ok bool) (Bucket, error) {
		now := time.Now()
		if !ok {
			b = Bucket{Tokens: l.Burst, Refilled: now}
		}
		// The elapsed time can be negative because of clock skew.
		if elapsed := now.Sub(b.Refilled); elapsed > 0 {
			b.Tokens = min(l.Burst, b.Tokens+elapsed.Seconds()*l.Rate)
			b.Refilled = now
		}
		if b.Tokens < 1 {
			return b, errLimit // returning an error cancels the update
		}
		b.Tokens--
		return b, nil
	}, peercache.WithTTL(refillTime+time.Second))
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	const (
		nodes    = 3
		requests = 40 // requests per node
	)
	ctx := context.Background()
	var limiters []*Limiter
	var join []string
	for range nodes {
		node, err := peercache.Start(ctx, peercache.Config{
			Listen:    "127.0.0.1:0",
			Join:      join,
			Consensus: consensus.New(consensus.Options{MinMembers: nodes/2 + 1}),
		})
		if err != nil {
			return err
		}
		defer node.Close()
		join = append(join, node.Addr())
		buckets, err := peercache.New(node, "limits", peercache.Options[Bucket]{
			Consistency: peercache.Linearizable,
		})
		if err != nil {
			return err
		}
		limiters = append(limiters, &Limiter{buckets, 20, 5})
	}
	start := time.Now()
	var allowed, rejected atomic.Int64
	var wg sync.WaitGroup
	failures := make(chan error, nodes*requests)
	for _, l := range limiters {
		for range requests {
			wg.Go(func() {
				switch err := l.Allow(ctx, "customer 7"); {
				case err == nil:
					allowed.Add(1)
				case errors.Is(err, errLimit):
					rejected.Add(1)
				default:
					failures <- err
				}
			})
		}
	}
	wg.Wait()
	select {
	case err := <-failures:
		return err
	default:
	}
	limit := 20 + int64(time.Since(start).Seconds()*5) + 1
	fmt.Printf("%d nodes received %d concurrent requests: %d allowed, %d rejected\n",
		nodes, nodes*requests, allowed.Load(), rejected.Load())
	if allowed.Load() < 20 || allowed.Load() > limit {
		return fmt.Errorf("want between 20 and %d requests to be allowed", limit)
	}
	return nil
}
