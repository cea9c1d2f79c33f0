package cache

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/borrow"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/snapshot"
	"github.com/peercache/peercache/tracing"
)

// A loaded value is replicated after Get has returned. It must not be stored
// under the key that the caller's buffer holds by then.
func TestReusedKeyBuffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})
		primary := clustertest.OwnersOf(c, "ann")[0]
		buf := []byte("ann")
		_, err := caches[primary].Get(t.Context(), unsafe.String(&buf[0], len(buf)))
		require.NoError(t, err)
		copy(buf, "bob")
		time.Sleep(time.Second)
		clustertest.RequireAll(t, "bob", "value of bob", caches[1-primary])
	})
}

// keyCalls returns a function for each method that takes a key or tag. The
// functions take their arguments from l and return the results of the method.
func keyCalls(c *peercache.Cache[string], l *borrow.Lender) map[string]func(context.Context, string) []any {
	all := func(results ...any) []any { return results }
	batch := func(k string) []string { return l.Strings(k, k+"/2") }
	update := func(k string) func(string, bool) (string, error) {
		return func(string, bool) (string, error) { return l.String(k), nil }
	}
	type ctx = context.Context
	return map[string]func(ctx, string) []any{
		"Get":            func(x ctx, k string) []any { return all(c.Get(x, l.String(k))) },
		"GetWithSource":  func(x ctx, k string) []any { return all(c.GetWithSource(x, l.String(k))) },
		"GetMany":        func(x ctx, k string) []any { return all(c.GetMany(x, batch(k))) },
		"Lookup":         func(x ctx, k string) []any { return all(c.Lookup(x, l.String(k))) },
		"LookupMany":     func(x ctx, k string) []any { return all(c.LookupMany(x, batch(k))) },
		"LookupEntry":    func(x ctx, k string) []any { return all(c.LookupEntry(x, l.String(k))) },
		"LookupEntries":  func(x ctx, k string) []any { return all(c.LookupEntries(x, batch(k))) },
		"Refresh":        func(x ctx, k string) []any { return all(c.Refresh(x, l.String(k))) },
		"Touch":          func(x ctx, k string) []any { return all(c.Touch(x, l.String(k), 0)) },
		"LookupAndTouch": func(x ctx, k string) []any { return all(c.LookupAndTouch(x, l.String(k), 0)) },
		"Set":            func(x ctx, k string) []any { return all(c.Set(x, l.String(k), l.String(k))) },
		"Update": func(x ctx, k string) []any {
			return all(clustertest.Err(c.Update(x, l.String(k), update(k))))
		},
		"Delete":    func(x ctx, k string) []any { return all(c.Delete(x, batch(k)...)) },
		"DeleteTag": func(x ctx, k string) []any { return all(c.DeleteTag(x, batch(k)...)) },
		"GetOrLoad": func(x ctx, k string) []any {
			_, err := c.GetOrLoad(x, l.String(k), func(ctx) (string, error) { return l.String(k), nil })
			return all(err)
		},
		"GetManyOrLoad": func(x ctx, k string) []any {
			return all(c.GetManyOrLoad(x, batch(k), func(ctx, []string) (map[string]string, error) {
				return map[string]string{l.String(k): k}, nil
			}))
		},
		"Keys": func(x ctx, k string) []any { return all(c.Keys(x, l.String(k)), c.All(x, l.String(k))) },
		"DeleteVersion": func(x ctx, k string) []any {
			return all(c.DeleteVersion(x, l.String(k), peercache.Version{}))
		},
		"SetMany": func(x ctx, k string) []any {
			return all(c.SetMany(x, map[string]string{l.String(k): l.String(k)}))
		},
		"WithTags": func(x ctx, k string) []any {
			tags := peercache.WithTags(batch(k)...)
			return all(tags, c.SetMany(x, map[string]string{l.String(k): k}, tags))
		},
		"Node": func(x ctx, k string) []any {
			n := c.Node()
			name := l.String(c.Name())
			return all(n.Owners(name, l.String(k)), n.InspectKey(x, name, l.String(k)),
				all(n.CacheStats(name)), all(peercache.LookupCache[string](n, name)))
		},
	}
}

// TestArgumentsAreNotKept overwrites the arguments after each call, and checks
// that no node, result or tracing span refers to their memory.
func TestArgumentsAreNotKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l borrow.Lender
		c := peercachetest.NewCluster(t, 2, clustertest.WithConsensus)
		client := c.StartClient(func(cfg *peercache.Config) { clustertest.WithConsensus(0, cfg) })
		load := func(ctx context.Context, key string) (string, error) {
			if strings.HasPrefix(key, "slow") {
				<-ctx.Done()
			} else if strings.HasPrefix(key, "failing") {
				return "", errors.New("the source is down")
			}
			return key, ctx.Err()
		}
		spans := make(chan tracing.Span, 1<<13)
		var caches []*peercache.Cache[string]
		for _, n := range []*peercache.Node{c.Nodes[0], c.Nodes[1], client} {
			n.SetTracer(&tracing.Tracer{
				Start: func(ctx context.Context, s tracing.Span) (context.Context, func(error)) {
					spans <- s
					return ctx, func(error) {}
				},
				Inject:  func(context.Context) string { return "" },
				Extract: func(ctx context.Context, _ string) context.Context { return ctx },
			})
			for _, o := range []peercache.Options[string]{
				{Load: load, RefreshAfter: time.Millisecond, ErrorBackoff: time.Minute},
				{Consistency: peercache.Linearizable},
			} {
				cache, err := peercache.New(n, l.String(o.Consistency.String()), o)
				require.NoError(t, err)
				caches = append(caches, cache)
			}
		}
		require.Empty(t, l.Kept(), "New")
		for _, cache := range caches {
			require.NoError(t, cache.Set(t.Context(), "ready", "ready"))
		}
		client.Report(t.Context(), report.Options{Keys: true}) // starts tracking hot keys

		var results []any
		callAll := func(state string, timeout time.Duration) {
			for i, cache := range caches {
				for method, call := range keyCalls(cache, &l) {
					key := fmt.Sprint(state, " key on cache ", i, " for ", method)
					if state == "cached" {
						if cache.Options().Load == nil {
							require.NoError(t, cache.Set(t.Context(), key, key))
						}
						clustertest.RequireAll(t, key, key, cache, cache)
						time.Sleep(2 * time.Millisecond) // makes the key due for a refresh
					}
					ctx, cancel := context.WithTimeout(t.Context(), timeout)
					results = append(results, call(ctx, key))
					cancel()
					l.Overwrite()
				}
			}
			require.Empty(t, l.Kept())
		}
		callAll("missing", time.Second)
		callAll("cached", time.Second)
		callAll("failing", time.Second)
		callAll("canceled", 0)
		callAll("slow", time.Millisecond)
		c.Network.DelayAll(100 * time.Millisecond)
		callAll("abandoned", time.Millisecond)
		c.Network.DelayAll(0)
		time.Sleep(time.Second)
		require.NotEmpty(t, results)

		for _, cache := range caches[:2] {
			for key, e := range clustertest.Entries(t, cache) {
				require.NotContains(t, key, "#")
				require.Equal(t, key, e.Value)
			}
		}
	})
}

// Set does not copy a []byte in advance, so the requests that outlive a
// canceled Set must have their own copies.
func TestCanceledSetOfBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l borrow.Lender
		c := peercachetest.NewCluster(t, 2)
		caches := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		c.Network.DelayAll(20 * time.Millisecond)
		for i, key := range clustertest.KeysOf(c, 4, 0) {
			want := strings.Repeat("v", []int{10, 300 << 10}[i/2])
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(time.Millisecond, cancel)
			require.Error(t, caches[i%2].Set(ctx, l.String(key), l.Bytes(want)))
			l.Overwrite()
			time.Sleep(time.Second)
			got, ok, err := caches[1].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.True(t, !ok || string(got) == want)
		}
	})
}

func TestConfigIsNotKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l borrow.Lender
		secret := strings.Repeat("s", 32)
		n := clustertest.StartNode(t, clustertest.ListenAt(t, peercachetest.NewNetwork(), "a:1", peercache.Config{
			Name: l.String("name"), Zone: l.String("zone"), Path: l.String("/path/"), Advertise: l.String("a:1"),
			Join: l.Strings("a:1"), Secret: l.String(secret), AcceptSecrets: l.Strings(secret + "2"),
			SnapshotDir: l.String(t.TempDir()),
		}))
		require.Empty(t, l.Kept())
		require.NoError(t, n.WaitReady(t.Context()))
		require.NoError(t, clustertest.NewStore(t, n, "things").Set(t.Context(), "k", "v"))
		var file bytes.Buffer
		_, err := n.Snapshot(t.Context(), &file, snapshot.Options{Caches: l.Strings("things")})
		require.NoError(t, err)
		clustertest.Restore(t, n, file.Bytes(), snapshot.RestoreOptions{Caches: l.Strings("things")})
		synctest.Wait()
		require.Empty(t, l.Kept())
	})
}
