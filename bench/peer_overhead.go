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

// An operation makes one cache call for key.
type operation func(ctx context.Context, g *peercacheGetter, key string) error

// A comparison times an operation against a baseline operation in alternating
// time slices.
type comparison struct {
	name                string
	members, goroutines int
	base, other         operation
}

func comparisons() []comparison {
	value := make([]byte, manyValue)
	get := func(ctx context.Context, g *peercacheGetter, key string) error {
		_, err := g.Get(ctx, key)
		return err
	}
	set := func(ctx context.Context, g *peercacheGetter, key string) error { return g.cache.Set(ctx, key, value) }
	within := func(ctx context.Context, g *peercacheGetter, key string) error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		return get(ctx, g, key)
	}
	unused := func(ctx context.Context, g *peercacheGetter, key string) error {
		_, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		return get(ctx, g, key)
	}
	return []comparison{
		{"peercache Set, 3 members, 1 goroutine", manyPeers, 1, get, set},
		{"peercache Set, 3 members, 64 goroutines", manyPeers, peerConcurrency, get, set},
		{"peercache Get with a deadline, 64 goroutines", 1, peerConcurrency, get, within},
		{"control: deadline created but not passed to Get", 1, peerConcurrency, get, unused},
	}
}

// turnsSection measures the cost of Sets and per-call deadlines relative to a
// plain remote Get.
func turnsSection() *Section {
	var names []string
	for _, c := range comparisons() {
		names = append(names, c.name)
	}
	return &Section{
		Name:  "turns",
		Title: "Cost of remote Sets and deadlines",
		Text: "Each operation alternates with a Get that has no deadline. Values are 128 bytes, and " +
			"`Config.Secret` is set.",
		Contenders: names,
		Columns: []Column{
			{Figure: "base", Heading: "baseline Gets/s", NoRatio: true},
			{Figure: "other", Heading: "operations/s", NoRatio: true},
			{Figure: "cost", Heading: "cost relative to Get", Digits: 2, NoRatio: true},
		},
		Measure: func(contender string, s Settings) (Figures, error) {
			i := slices.Index(names, contender)
			if i < 0 {
				return nil, fmt.Errorf("unknown contender %q", contender)
			}
			c := comparisons()[i]
			return withMembers(c.members, s, func(g *peercacheGetter, d Data) (Figures, error) {
				return c.measure(g, d, 4*s.Time)
			})
		},
	}
}

func (c comparison) measure(g *peercacheGetter, d Data, length time.Duration) (Figures, error) {
	base, other, cost, err := interleave(length,
		func() (float64, error) { return c.rate(c.base, g, d) },
		func() (float64, error) { return c.rate(c.other, g, d) })
	return Figures{"base": base, "other": other, "cost": cost}, err
}

// rate runs call for one time slice and returns the number of calls per second.
func (c comparison) rate(call operation, g *peercacheGetter, d Data) (float64, error) {
	var all errgroup.Group
	var calls atomic.Int64
	start := time.Now()
	for range c.goroutines {
		all.Go(func() (err error) {
			n := int64(0)
			for ; err == nil && (n == 0 || time.Since(start) < timeSlice); n++ {
				err = call(context.Background(), g, d.Keys[rand.IntN(len(d.Keys))])
			}
			calls.Add(n)
			return err
		})
	}
	err := all.Wait()
	return float64(calls.Load()) / time.Since(start).Seconds(), err
}
