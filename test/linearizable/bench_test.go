package linearizable

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// BenchmarkConsistency compares Available and Linearizable caches over loopback
// TCP. It measures Get on an owner, Get on a non-owner, and Set. Linearizable
// caches have no owners, so both of their Gets take the same path.
func BenchmarkConsistency(b *testing.B) {
	var nodes []*peercache.Node
	var join []string
	for i := range 3 {
		node, err := peercache.Start(b.Context(), peercache.Config{
			Name: fmt.Sprint(i), Listen: "127.0.0.1:0", Join: join, Consensus: consensus.New(consensus.Options{}),
		})
		require.NoError(b, err)
		defer node.Close()
		nodes = append(nodes, node)
		join = append(join, node.Addr())
	}
	for _, node := range nodes {
		require.NoError(b, node.WaitMembers(b.Context(), 3))
	}
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		var caches []*peercache.Cache[string]
		for _, node := range nodes {
			cache, err := peercache.New(node, consistency.String(), peercache.Options[string]{Consistency: consistency})
			require.NoError(b, err)
			caches = append(caches, cache)
		}
		require.NoError(b, nodes[0].WaitReady(b.Context()))
		owned := make([]string, 0, 1000)
		others := make([]string, 0, 1000)
		for i := 0; len(owned) < 1000 || len(others) < 1000; i++ {
			key := fmt.Sprint("key ", i)
			require.NoError(b, caches[0].Set(b.Context(), key, fmt.Sprintf("%0128d", i)))
			self := nodes[0].Self().Incarnation
			if slices.ContainsFunc(
				nodes[0].Owners(consistency.String(), key),
				func(m peercache.Member) bool { return m.Incarnation == self },
			) {
				owned = append(owned, key)
			} else {
				others = append(others, key)
			}
		}
		get := func(keys []string) func(*testing.B) {
			return func(b *testing.B) {
				for i := 0; b.Loop(); i++ {
					if _, err := caches[0].Get(context.Background(), keys[i%1000]); err != nil {
						b.Fatal(err)
					}
				}
			}
		}
		b.Run(consistency.String()+"/get at an owner", get(owned))
		b.Run(consistency.String()+"/get at a non-owner", get(others))
		b.Run(consistency.String()+"/set", func(b *testing.B) {
			for i := 0; b.Loop(); i++ {
				if err := caches[0].Set(context.Background(), owned[i%1000], "value"); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkRemoteSet measures writes from a client to a three-member cluster
// over loopback TCP.
func BenchmarkRemoteSet(b *testing.B) {
	start := func(cfg peercache.Config) *peercache.Node {
		cfg.Consensus = consensus.New(consensus.Options{})
		node, err := peercache.Start(b.Context(), cfg)
		require.NoError(b, err)
		b.Cleanup(func() { node.Close() })
		return node
	}
	var nodes []*peercache.Node
	var join []string
	for range 3 {
		node := start(peercache.Config{Listen: "127.0.0.1:0", Join: join})
		nodes = append(nodes, node)
		join = append(join, node.Addr())
	}
	nodes = append(nodes, start(peercache.Config{Client: true, Join: join}))
	keys := make([]string, 10_000)
	for i := range keys {
		keys[i] = fmt.Sprint("user:", i)
	}
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		// After the loop this is the client's cache, which is created last.
		var cache *peercache.Cache[[]byte]
		for _, node := range nodes {
			require.NoError(b, node.WaitMembers(b.Context(), 3))
			var err error
			cache, err = peercache.New(node, consistency.String(), peercache.Options[[]byte]{Consistency: consistency})
			require.NoError(b, err)
		}
		require.NoError(b, cache.Set(b.Context(), keys[0], nil)) // waits for the group
		for _, callers := range []int{1, 64} {
			b.Run(fmt.Sprintf("%v/%d callers", consistency, callers), func(b *testing.B) {
				b.ReportAllocs()
				var next atomic.Int64
				var group errgroup.Group
				for range callers {
					group.Go(func() (err error) {
						value := make([]byte, 128)
						for i := int(next.Add(1)); i <= b.N && err == nil; i = int(next.Add(1)) {
							err = cache.Set(context.Background(), keys[i%len(keys)], value)
						}
						return err
					})
				}
				require.NoError(b, group.Wait())
			})
		}
	}
}
