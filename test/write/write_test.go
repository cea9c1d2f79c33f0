package write

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestConcurrentSetsFromSeveralNodes(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		c.Network.DelayAll(time.Millisecond)
		// Node 2 must reach the primary through a relay or fail over to another
		// owner.
		key := clustertest.KeyOf(c, 0, 1)
		c.Network.Cut(c.Host(2), c.Host(0))
		var wg sync.WaitGroup
		for i := range all {
			wg.Go(func() {
				for round := range 300 {
					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
					err := all[i].Set(ctx, key, fmt.Sprint(i, " ", round))
					cancel()
					if err != nil {
						t.Errorf("Set: %v", err)
					}
					if i == 2 && round > 3 {
						return
					}
					time.Sleep(time.Duration(i) * 10 * time.Millisecond)
				}
			})
		}
		wg.Wait()
		c.Network.HealAll()
		v, err := all[3].Get(t.Context(), key)
		require.NoError(t, err)
		clustertest.RequireAll(t, key, v, all...)
		require.Equal(
			t,
			clustertest.InternalsOf(c.Nodes[0]).Describe("things", key),
			clustertest.InternalsOf(c.Nodes[1]).Describe("things", key),
		)
	})
}

// If a replica holds a higher version, the primary gives the write a version
// above it before acknowledging the write.
func TestWriteGetsVersionAboveReplicas(t *testing.T) {
	for _, del := range []bool{false, true} {
		t.Run(fmt.Sprint("deleted ", del), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1)
				template := clustertest.KeyOf(c, 1)
				require.NoError(t, all[1].Set(t.Context(), template, "planted"))
				clustertest.InternalsOf(c.Nodes[1]).InjectEntry("things", key, template, true, 20*time.Second)
				if del {
					require.NoError(t, all[2].Delete(t.Context(), key))
					for _, cache := range all {
						_, err := cache.Get(t.Context(), key)
						require.ErrorIs(t, err, peercache.ErrNotFound)
					}
				} else {
					require.NoError(t, all[2].Set(t.Context(), key, "new"))
					clustertest.RequireAll(t, key, "new", all...)
				}
				clustertest.RequireOwnersAgree(t, c)
			})
		})
	}
}

// A Touch that runs concurrently with a Clear must not let the value survive.
// The primary applies the Clear between two Touch calls.
func TestTouchConcurrentWithClear(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		c.Network.DelayAll(5 * time.Millisecond)
		key := clustertest.KeyOf(c, 1, 2)
		for range 20 {
			require.NoError(t, all[1].Set(t.Context(), key, "before"))
			cleared := make(chan error, 1)
			go func() { cleared <- all[0].Clear(t.Context()) }()
			for done := false; !done; time.Sleep(time.Millisecond) {
				if err := all[1].Touch(t.Context(), key, time.Hour); err != nil {
					require.ErrorIs(t, err, peercache.ErrNotFound)
				}
				select {
				case err := <-cleared:
					require.NoError(t, err)
					done = true
				default:
				}
			}
			_, ok, err := all[1].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, ok)
		}
	})
}

// A write is cleared while it waits for a replica that holds a newer version.
// The write must not reappear with a higher version.
func TestClearedWriteGetsNoNewVersion(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		template := clustertest.KeyOf(c, 1)
		require.NoError(t, all[1].Set(t.Context(), template, "planted"))
		clustertest.InternalsOf(c.Nodes[1]).InjectEntry("things", key, template, true, 20*time.Second)
		c.Network.Delay(c.Host(0), c.Host(1), 100*time.Millisecond)
		written := make(chan error)
		go func() { written <- all[0].Set(t.Context(), key, "new") }()
		time.Sleep(50 * time.Millisecond)
		_, held, err := all[0].Lookup(t.Context(), key)
		require.NoError(t, err)
		require.True(t, held)
		require.NoError(t, all[0].Clear(t.Context()))
		require.NoError(t, <-written)
		v, _, err := all[0].Lookup(t.Context(), key)
		require.NoError(t, err)
		require.NotEqual(t, "new", v)
	})
}

func TestLaterWriteWinsDespiteClockSkew(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := clustertest.NewSkewedCluster(t, -200*time.Millisecond, 200*time.Millisecond, 0)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for _, owners := range [][]int{{0, 1}, {1, 0}, {2, 0}, {1, 2}} {
			for i, key := range clustertest.KeysOf(c, 10, owners...) {
				require.NoError(t, all[1].Set(ctx, key, "one"))
				require.NoError(t, all[0].Set(ctx, key, "two"))
				clustertest.RequireAll(t, key, "two", all...)
				e, ok, err := all[1].LookupEntry(ctx, key)
				require.NoError(t, err)
				require.True(t, ok)
				require.NoError(t, all[0].Set(ctx, key, "three", peercache.IfVersion(e.Version)))
				clustertest.RequireAll(t, key, "three", all...)
				require.ErrorIs(t, all[1].Set(ctx, key, "never", peercache.IfVersion(e.Version)), peercache.ErrConflict)
				require.NoError(t, all[i%3].Delete(ctx, key))
				for _, cache := range all {
					_, ok, err := cache.Lookup(ctx, key)
					require.NoError(t, err)
					require.False(t, ok)
				}
			}
		}
		clustertest.RequireOwnersAgree(t, c)
	})
}

// A write that is delayed in the network until after its deadline has no effect
// when it arrives.
func TestLateWriteIsRefused(t *testing.T) {
	for _, skew := range []time.Duration{0, -400 * time.Millisecond} {
		t.Run(skew.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := clustertest.NewSkewedCluster(t, skew, 0, 0, 0)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1)
				require.NoError(t, all[2].Set(t.Context(), key, "first"))
				c.Network.CutOneWay(c.Host(2), c.Host(0))
				ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
				defer cancel()
				time.AfterFunc(400*time.Millisecond, cancel)
				require.ErrorIs(t, all[2].Set(ctx, key, "late"), context.Canceled)
				time.Sleep(200 * time.Millisecond)
				require.NoError(t, all[3].Set(t.Context(), key, "later"))
				time.Sleep(time.Millisecond)
				c.Network.HealAll()
				time.Sleep(time.Second)
				clustertest.RequireAll(t, key, "later", all...)
				clustertest.RequireOwnersAgree(t, c)
			})
		})
	}
}

func TestSetWithPausedPrimary(t *testing.T) {
	long.Medium(t)
	for _, rest := range []time.Duration{0, 10 * time.Second} {
		t.Run(rest.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 4)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1)
				require.NoError(t, all[2].Set(ctx, key, "before"))
				c.Pause(0)
				start := time.Now()
				require.NoError(t, all[2].Set(ctx, key, "one"))
				t.Log("took", time.Since(start))
				require.LessOrEqual(t, time.Since(start), 3100*time.Millisecond)
				require.NoError(t, all[3].Set(ctx, key, "two"))
				clustertest.RequireAll(t, key, "two", all[1:]...)
				time.Sleep(rest)
				c.Resume(0)
				// The resumed node may not see the other owner until the views
				// converge.
				c.WaitAgree()
				time.Sleep(5 * time.Second)
				clustertest.RequireAll(t, key, "two", all...)
				clustertest.RequireOwnersAgree(t, c)
			})
		})
	}
}

func TestSetWithDeadOwner(t *testing.T) {
	long.Medium(t)
	for name, end := range map[string]func(c *peercachetest.Cluster, i int){
		"killed": (*peercachetest.Cluster).Kill, "vanished": (*peercachetest.Cluster).Vanish,
	} {
		for _, replicaIndex := range []int{0, 1} {
			t.Run(fmt.Sprint(name, " owner ", replicaIndex), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					ctx := t.Context()
					c := peercachetest.NewCluster(t, 4)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					for i, key := range clustertest.KeysOf(c, 50, 0, 1) {
						require.NoError(t, all[i%4].Set(ctx, key, "before"))
					}
					end(c, replicaIndex)
					alive := append(slices.Clone(all[:replicaIndex]), all[replicaIndex+1:]...)
					var wg sync.WaitGroup
					for i, key := range clustertest.KeysOf(c, 50, 0, 1) {
						wg.Go(func() {
							start := time.Now()
							if err := alive[i%3].Set(ctx, key, "after"); err != nil {
								t.Errorf("Set: %v", err)
							}
							limit := 3100 * time.Millisecond
							if name == "killed" {
								limit = 100 * time.Millisecond
							}
							if time.Since(start) > limit {
								t.Errorf("Set took %v", time.Since(start))
							}
						})
					}
					wg.Wait()
					c.WaitAgree()
					clustertest.RequireOwnersAgree(t, c)
				})
			})
		}
	}
}

func TestPartialWrite(t *testing.T) {
	long.Medium(t)
	for _, from := range []int{0, 3} {
		for _, timeout := range []time.Duration{100 * time.Millisecond, 210 * time.Millisecond, time.Second} {
			t.Run(fmt.Sprint("from node ", from, " within ", timeout), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(
						t,
						4,
						func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 },
					)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					key := clustertest.KeyOf(c, 0, 1, 2)
					require.NoError(t, all[from].Set(t.Context(), key, "before"))
					dropOutgoing(c, 1, 0, 2, 3)
					ctx, cancel := context.WithTimeout(t.Context(), timeout)
					defer cancel()
					err := all[from].Set(ctx, key, "after")
					var partial *peercache.PartialWriteError
					require.ErrorAs(t, err, &partial)
					require.ErrorIs(t, err, peercache.ErrPartialWrite)
					require.Len(t, partial.Missing, 1)
					require.Equal(t, "node-1", partial.Missing[0].Name)
					clustertest.RequireAll(t, key, "after", all[0])
					c.Network.HealAll()
					time.Sleep(5 * time.Second)
					clustertest.RequireAll(t, key, "after", all...)
					clustertest.RequireOwnersAgree(t, c)
				})
			})
		}
	}
}

// A write is sent to each replica exactly once, even if the reply is slow or a
// replica is reachable only through a relay.
func TestWriteIsSentOnce(t *testing.T) {
	for name, inject := range map[string]func(c *peercachetest.Cluster){
		"none":        func(*peercachetest.Cluster) {},
		"a slow link": func(c *peercachetest.Cluster) { c.Network.Delay(c.Host(0), c.Host(2), 100*time.Millisecond) },
		"a failed link": func(c *peercachetest.Cluster) {
			c.Network.Cut(c.Host(0), c.Host(1))
			c.Network.Cut(c.Host(1), c.Host(2)) // Only node 3 reaches node 1.
			time.Sleep(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1, 2)
				require.NoError(t, all[3].Set(t.Context(), key, "before"))
				inject(c)
				sent := func() int64 { return c.Network.Bytes(c.Host(0), c.Host(2)) }
				const size = 7 << 10
				// The route to node 1 can have two relays, nodes 2 and 3. The value for node 1
				// then crosses the measured link too.
				isViaNode2 := func(p peercache.PeerStats) bool { return p.Via == c.Nodes[2].Self().String() }
				before := sent()
				want := 0
				for _, from := range []int{0, 3} {
					require.NoError(t, all[from].Set(t.Context(), key, strings.Repeat("x", size)))
					want++
					if slices.ContainsFunc(c.Nodes[0].Stats().Peers, isViaNode2) {
						want++
					}
				}
				// The remainder of the division is other traffic, such as the gossip about
				// a failed link, which can exceed half of a value.
				require.EqualValues(t, want, (sent()-before)/size, "values sent for two writes")
			})
		})
	}
}

// dropOutgoing blocks the traffic from node to others, but not the traffic in
// the opposite direction.
func dropOutgoing(c *peercachetest.Cluster, node int, others ...int) {
	for _, other := range others {
		c.Network.CutOneWay(c.Host(node), c.Host(other))
	}
}

// A load that is in flight during a write must not overwrite the write with the
// old value. Reads that started before the write may return the old value.
func TestWriteDuringLoad(t *testing.T) {
	long.Test(t)
	type cache = peercache.Cache[string]
	writes := map[string]func(ctx context.Context, c *cache, key string) error{
		"Set":    func(ctx context.Context, c *cache, key string) error { return c.Set(ctx, key, "new") },
		"Delete": func(ctx context.Context, c *cache, key string) error { return c.Delete(ctx, key) },
		"Clear":  func(ctx context.Context, c *cache, key string) error { return c.Clear(ctx) },
		"Update": func(ctx context.Context, c *cache, key string) error {
			return clustertest.Err(c.Update(ctx, key, func(string, bool) (string, error) { return "new", nil }))
		},
	}
	for name, write := range writes {
		for _, many := range []bool{false, true} {
			for writer := range 3 {
				t.Run(fmt.Sprint(name, " on ", writer, ", many ", many), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						ctx := t.Context()
						src := &clustertest.Source{Delay: 300 * time.Millisecond}
						src.Set("old")
						c := peercachetest.NewCluster(t, 3)
						opts := peercache.Options[string]{Load: src.Load, NearTTL: time.Millisecond}
						if many {
							opts.LoadMany = func(ctx context.Context, keys []string) (map[string]string, error) {
								values := make(map[string]string)
								for _, key := range keys {
									values[key], _ = src.Load(ctx, key)
								}
								return values, nil
							}
						}
						all := clustertest.NewCaches(t, c, opts)
						key := clustertest.KeyOf(c, 0, 1)
						var wg sync.WaitGroup
						for i := range 6 {
							wg.Go(func() {
								values := map[string]string(nil)
								err := error(nil)
								if many {
									values, err = all[i%3].GetMany(ctx, []string{key})
								} else {
									values = make(map[string]string)
									values[key], err = all[i%3].Get(ctx, key)
								}
								if err != nil || (values[key] != "old" && values[key] != "new") {
									t.Errorf("Get: %q, %v", values, err)
								}
							})
						}
						time.Sleep(100 * time.Millisecond)
						src.Set("new")
						require.NoError(t, write(ctx, all[writer], key))
						clustertest.GetAll(t, 30, key, "new", all...)
						wg.Wait()
						require.LessOrEqual(t, src.Calls.Load(), int64(2))
						time.Sleep(time.Second)
						require.NotContains(t, clustertest.InternalsOf(c.Nodes[0]).Describe("things", key), "old")
						require.NotContains(t, clustertest.InternalsOf(c.Nodes[1]).Describe("things", key), "old")
						clustertest.GetAll(t, 30, key, "new", all...)
						clustertest.RequireOwnersAgree(t, c)
						require.LessOrEqual(t, src.Calls.Load(), int64(2))
					})
				})
			}
		}
	}
}

// A delegated load that is in flight during a Delete must not store the old
// value when its result reaches the owner.
func TestWriteDuringDelegatedLoad(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		src := &clustertest.Source{Delay: 300 * time.Millisecond}
		src.Set("old")
		c := peercachetest.NewCluster(t, 3)
		key := clustertest.KeyOf(c, 0, 1)
		only := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: src.Load})
		var wg sync.WaitGroup
		wg.Go(func() { only.Get(ctx, key) })
		time.Sleep(100 * time.Millisecond)
		src.Set("new")
		require.NoError(t, only.Delete(ctx, key))
		clustertest.GetAll(t, 10, key, "new", only)
		wg.Wait()
		time.Sleep(time.Second)
		clustertest.GetAll(t, 10, key, "new", only)
		require.NotContains(t, clustertest.InternalsOf(c.Nodes[0]).Describe("things", key), "old")
		require.EqualValues(t, 2, src.Calls.Load())
	})
}

func TestLargeValue(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 30 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Codec: rawStringCodec{}})
		for i := range 100 {
			require.NoError(t, all[0].Set(ctx, fmt.Sprint(i), "small"))
		}
		large := strings.Repeat("0123456789abcdef", 1<<20)
		key := clustertest.KeyOf(c, 0, 1)
		var wg sync.WaitGroup
		wg.Go(func() {
			for i, cache := range all {
				if err := cache.Set(ctx, key, large[:len(large)-i]); err != nil {
					t.Errorf("Set: %v", err)
				}
				v, err := all[2-i].Get(ctx, key)
				if err != nil || len(v) != len(large)-i {
					t.Errorf("Get: %d bytes, %v", len(v), err)
				}
			}
		})
		for range 20 {
			for i := range 100 {
				v, err := all[i%3].Get(ctx, fmt.Sprint(i))
				require.NoError(t, err)
				require.Equal(t, "small", v)
			}
			time.Sleep(time.Millisecond)
		}
		wg.Wait()
		for _, cache := range all {
			require.ErrorIs(t, cache.Set(ctx, key, large+"!"), peercache.ErrTooLarge)
			v, err := cache.Get(ctx, key)
			require.NoError(t, err)
			require.Len(t, v, len(large)-2)
		}
		require.Equal(
			t,
			clustertest.InternalsOf(c.Nodes[0]).Describe("things", key),
			clustertest.InternalsOf(c.Nodes[1]).Describe("things", key),
		)
	})
}

func TestUnusualKeys(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		long := strings.Repeat("k", protocol.MaxKeyBytes)
		for _, key := range []string{"", "\x00", "a\x00b", "\xff\xfe", "ключ", long} {
			require.NoError(t, all[0].Set(ctx, key, "value"))
			clustertest.RequireAll(t, key, "value", all...)
			for _, cache := range all {
				got, err := cache.GetMany(ctx, []string{key, "absent"})
				require.NoError(t, err)
				require.Equal(t, map[string]string{key: "value"}, got)
				e, ok, err := cache.LookupEntry(ctx, key)
				require.NoError(t, err)
				require.True(t, ok)
				require.Equal(t, "value", e.Value)
			}
			require.NoError(
				t,
				clustertest.Err(all[1].Update(ctx, key, func(old string, ok bool) (string, error) {
					return old + "!", nil
				})),
			)
			clustertest.RequireAll(t, key, "value!", all...)
			require.NoError(t, all[2].Delete(ctx, key))
			for _, cache := range all {
				_, err := cache.Get(ctx, key)
				require.ErrorIs(t, err, peercache.ErrNotFound)
			}
		}
		long += "k"
		for _, cache := range all {
			_, err := cache.Get(ctx, long)
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			_, _, err = cache.Lookup(ctx, long)
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			_, _, err = cache.LookupEntry(ctx, long)
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			_, err = cache.GetMany(ctx, []string{long})
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			require.ErrorIs(t, cache.Set(ctx, long, ""), peercache.ErrTooLarge)
			require.ErrorIs(t, cache.SetMany(ctx, map[string]string{long: ""}), peercache.ErrTooLarge)
			require.ErrorIs(t, cache.Delete(ctx, long), peercache.ErrTooLarge)
		}
	})
}

// rawStringCodec encodes a string as its bytes.
type rawStringCodec struct{}

func (rawStringCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }
func (rawStringCodec) Decode(data []byte) (string, error)          { return string(data), nil }

// A broken connection does not mark its peer as failed. The next request
// reconnects without delay.
func TestSetJustAfterAConnectionBroke(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		client := c.StartClient()
		cache := clustertest.NewCache(t, client, peercache.Options[string]{})
		for range 10 {
			require.NoError(t, cache.Set(t.Context(), "k", "before"))
			time.Sleep(time.Second)
			clustertest.InternalsOf(client).Peers.Find(c.Nodes[0].Self().Incarnation).Calls.Live.Load().Abort(nil)
			start := time.Now()
			require.NoError(t, cache.Set(t.Context(), "k", "after"))
			require.Zero(t, time.Since(start))
		}
	})
}

// Writes to an unresponsive owner count towards the limit on in-flight calls to
// that peer.
func TestInFlightWritesAreBounded(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		client := c.StartClient()
		cache := clustertest.NewCache(t, client, peercache.Options[string]{})
		require.NoError(t, cache.Set(t.Context(), "k", "v"))
		c.Pause(0)
		var wg sync.WaitGroup
		for i := range 2 * peer.MaxCallsPerPeer {
			wg.Go(func() { assert.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "v", peercache.IfAbsent())) })
		}
		time.Sleep(2 * peer.InlineTimeout)
		conn := clustertest.InternalsOf(client).Peers.LiveConn(clustertest.InternalsOf(c.Nodes[0]).Local.Self())
		require.Equal(t, peer.MaxCallsPerPeer, conn.Stats().Calls-1, "calls besides the poll for the view")
		c.Resume(0)
		wg.Wait()
	})
}
