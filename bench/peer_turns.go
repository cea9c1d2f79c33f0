package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// A way is one kind of call for a key.
type way func(ctx context.Context, g *ownGetter, key string) error

// A comparison is two ways that are timed in turns.
type comparison struct {
	name                string
	members, goroutines int
	base, other         way
}

func comparisons() []comparison {
	value := make([]byte, manyValue)
	get := func(ctx context.Context, g *ownGetter, key string) error {
		_, err := g.Get(ctx, key)
		return err
	}
	set := func(ctx context.Context, g *ownGetter, key string) error { return g.cache.Set(ctx, key, value) }
	within := func(ctx context.Context, g *ownGetter, key string) error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		return get(ctx, g, key)
	}
	unused := func(ctx context.Context, g *ownGetter, key string) error {
		_, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		return get(ctx, g, key)
	}
	return []comparison{
		{"peercache Set, 3 members, 1 goroutine", manyPeers, 1, get, set},
		{"peercache Set, 3 members, 64 goroutines", manyPeers, peerManyCall, get, set},
		{"peercache Get with a new deadline, 64 goroutines", 1, peerManyCall, get, within},
		{"the same, but the cache does not get that context", 1, peerManyCall, get, unused},
	}
}

// turnsSection measures what calls cost beside a plain Get.
func turnsSection() *Section {
	var names []string
	for _, c := range comparisons() {
		names = append(names, c.name)
	}
	return &Section{
		Name:  "turns",
		Title: "Sets and deadlines beside a remote Get",
		Text: "A client, and members in processes of their own, with a Secret; values of 128 bytes. The call and a Get without a deadline take turns of 50 ms; " +
			"the last column is the median over the pairs of turns. A new deadline is a `context.WithTimeout` for each call.",
		Contenders: names,
		Columns: []Column{
			{Figure: "base", Head: "Gets/s", Plain: true},
			{Figure: "other", Head: "calls/s", Plain: true},
			{Figure: "cost", Head: "Gets in the time of a call", Digits: 2, Plain: true},
		},
		Measure: func(contender string, s Settings) (Figures, error) {
			i := slices.Index(names, contender)
			if i < 0 {
				return nil, fmt.Errorf("no contender %q", contender)
			}
			c := comparisons()[i]
			return withMembers(c.members, s, func(g *ownGetter, d Data) (Figures, error) { return c.measure(g, d, 4*s.Time) })
		},
	}
}

func (c comparison) measure(g *ownGetter, d Data, length time.Duration) (Figures, error) {
	base, other, cost, err := inTurns(length,
		func() (float64, error) { return c.rate(c.base, g, d) },
		func() (float64, error) { return c.rate(c.other, g, d) })
	return Figures{"base": base, "other": other, "cost": cost}, err
}

// rate returns how many calls a second are made in one turn.
func (c comparison) rate(call way, g *ownGetter, d Data) (float64, error) {
	var all errgroup.Group
	var calls atomic.Int64
	start := time.Now()
	for range c.goroutines {
		all.Go(func() (err error) {
			n := int64(0)
			for ; err == nil && (n == 0 || time.Since(start) < turn); n++ {
				err = call(context.Background(), g, d.Keys[rand.IntN(len(d.Keys))])
			}
			calls.Add(n)
			return err
		})
	}
	err := all.Wait()
	return float64(calls.Load()) / time.Since(start).Seconds(), err
}
