package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

const (
	manyPeers = 3
	manyKeys  = 1000
	manyValue = 128 // value size in bytes
)

// manySection compares GetMany and SetMany with individual Get and Set calls.
func manySection() *Section {
	return &Section{
		Name:  "many",
		Title: "Batch operations",
		Text:  "A client reads or writes 1,000 values of 128 bytes on three members that store two copies.",
		Contenders: []string{
			"peercache Get, one by one", "peercache GetMany", "peercache Set, one by one", "peercache SetMany",
		},
		Columns: []Column{{Figure: "ms", Heading: "time for 1,000 keys, ms", Digits: 2, NoRatio: true}},
		Measure: func(contender string, s Settings) (Figures, error) {
			return withMembers(manyPeers, s, func(g *peercacheGetter, d Data) (Figures, error) {
				return measureMany(contender, g.cache, d, 2*s.Time)
			})
		},
		Serve: func(_ string, join []string) error {
			node, err := peercache.Start(context.Background(), peercache.Config{
				Listen: "127.0.0.1:0",
				Join:   join,
				Secret: peerSecret,
			})
			if err != nil {
				return err
			}
			defer node.Close()
			fmt.Println(node.Addr(), os.Getpid())
			waitForEOF()
			return nil
		},
	}
}

// withMembers starts a cluster of child processes and populates its cache. It
// then calls the measure function with a client of that cluster.
func withMembers(
	members int, s Settings, measure func(*peercacheGetter, Data) (Figures, error),
) (f Figures, err error) {
	var join []string
	for range members {
		srv, err2 := startServer("many", "member", nil, join...)
		if err2 != nil {
			return nil, err2
		}
		defer func() { err = errors.Join(err, srv.stop()) }()
		addr, _, _ := strings.Cut(srv.readyLine, " ")
		join = append(join, addr)
	}
	node, err := joinAsClient(peercache.Config{Join: join, Secret: peerSecret}, s)
	if err != nil {
		return nil, err
	}
	defer node.Close()
	cache, err := peercache.New(node, "bench", peercache.Options[[]byte]{})
	if err != nil {
		return nil, err
	}
	d := newData(manyValue)
	d.Keys = d.Keys[:manyKeys]
	if err := cache.SetMany(context.Background(), d.values()); err != nil {
		return nil, err
	}
	return measure(&peercacheGetter{node, cache}, d)
}

// joinAsClient starts a client node, and waits until every member in config.Join
// is active and the cluster has settled.
func joinAsClient(config peercache.Config, s Settings) (*peercache.Node, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config.Client = true
	node, err := peercache.Start(ctx, config)
	if err != nil {
		return nil, err
	}
	for len(activeMembers(node)) < len(config.Join) {
		if ctx.Err() != nil {
			return nil, errors.Join(ctx.Err(), node.Close())
		}
		time.Sleep(10 * time.Millisecond)
	}
	if !s.Quick {
		// For one second after a member joins, writes also go to the previous
		// owners of its shards. Wait for that period to pass before measuring.
		time.Sleep(2 * time.Second)
	}
	return node, nil
}

func (d Data) values() map[string][]byte {
	values := make(map[string][]byte)
	for _, key := range d.Keys {
		values[key] = d.value()
	}
	return values
}

func measureMany(contender string, cache *peercache.Cache[[]byte], d Data, length time.Duration) (Figures, error) {
	ctx, cancel := context.WithTimeout(context.Background(), length+time.Minute)
	defer cancel()
	keys := d.Keys
	values := d.values()
	var once func() error
	switch _, verb, _ := strings.Cut(contender, " "); verb {
	case "GetMany":
		once = func() error {
			got, err := cache.GetMany(ctx, keys)
			if err == nil && len(got) != len(keys) {
				err = fmt.Errorf("got %d keys, want %d", len(got), len(keys))
			}
			return err
		}
	case "SetMany":
		once = func() error { return cache.SetMany(ctx, values) }
	case "Get, one by one":
		once = func() error {
			for _, key := range keys {
				if _, err := cache.Get(ctx, key); err != nil {
					return err
				}
			}
			return nil
		}
	default:
		once = func() error {
			for _, key := range keys {
				if err := cache.Set(ctx, key, values[key]); err != nil {
					return err
				}
			}
			return nil
		}
	}
	var took []time.Duration
	for start := time.Now(); len(took) == 0 || time.Since(start) < length; {
		callStart := time.Now()
		if err := once(); err != nil {
			return nil, err
		}
		took = append(took, time.Since(callStart))
	}
	slices.Sort(took)
	return Figures{"ms": float64(took[len(took)/2].Nanoseconds()) / 1e6}, nil
}

// activeMembers returns the members that currently own keys.
func activeMembers(n *peercache.Node) []peercache.Member {
	return slices.DeleteFunc(n.Members(), func(m peercache.Member) bool {
		return m.State != peercache.MemberActive
	})
}
