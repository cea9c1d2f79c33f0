package main

import (
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
)

func startNode(t *testing.T, cfg peercache.Config) *peercache.Node {
	cfg.Logger = slog.New(slog.DiscardHandler)
	cfg.Consensus = consensus.New(consensus.Options{})
	node, err := peercache.Start(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	return node
}

func newCache[V any](t *testing.T, node *peercache.Node, name string, o peercache.Options[V]) *peercache.Cache[V] {
	cache, err := peercache.New(node, name, o)
	require.NoError(t, err)
	return cache
}

func newItemCache(t *testing.T, node *peercache.Node, name string) *peercache.Cache[front.Item] {
	return newCache(t, node, name, peercache.Options[front.Item]{Codec: front.Codec{}})
}

// succeed runs a command line that must succeed, and returns its output.
func succeed(t *testing.T, line string) string {
	t.Helper()
	code, out, errs := runTool(t, "", strings.Fields(line)...)
	require.Zero(t, code, "%s: %s", line, errs)
	return out
}

// fail runs a command line that must fail with the given message.
func fail(t *testing.T, line, message string) {
	t.Helper()
	code, _, errs := runTool(t, "", strings.Fields(line)...)
	require.Equal(t, 1, code, "%s: %s", line, errs)
	require.Contains(t, errs, message, line)
}

// setAndGet writes "hello" with the command and reads it with the cache.
func setAndGet[V any](t *testing.T, flags string, cache *peercache.Cache[V]) V {
	succeed(t, "set k hello -cache "+cache.Name()+flags)
	succeed(t, "touch k 1h -cache "+cache.Name()+flags)
	v, err := cache.Get(t.Context(), "k")
	require.NoError(t, err)
	return v
}

func TestSetWritesReadableValuesOrRefuses(t *testing.T) {
	long.Medium(t)
	t.Parallel()
	node := startNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	join := " -join " + node.Addr()
	available := peercache.Options[string]{}
	linear := peercache.Options[string]{Consistency: peercache.Linearizable}
	require.Equal(t, "hello", setAndGet(t, join, newCache(t, node, "strings", available)))
	require.Equal(t, "hello", setAndGet(t, join, newCache(t, node, "linear", linear)))
	require.EqualValues(t, "hello", setAndGet(t, join, newCache(t, node, "bytes", peercache.Options[[]byte]{})))
	require.EqualValues(t, "hello", setAndGet(t, join, newItemCache(t, node, "items")).Value)

	newCache(t, node, "json", peercache.Options[int]{})
	fail(t, "set k {} -cache json"+join, "encoded as JSON")
	type user struct {
		Name  string
		Roles []string
	}
	users := newCache(t, node, "users", peercache.Options[user]{})
	fail(t, "set k v -cache users"+join, "encoded as CBOR")
	require.NoError(t, users.Set(t.Context(), "k", user{"Ada", []string{"admin"}}))
	require.JSONEq(t, `{"Name": "Ada", "Roles": ["admin"]}`, succeed(t, "get k -cache users"+join))
	file := filepath.Join(t.TempDir(), "users.pcs")
	succeed(t, "backup -caches users -o "+file+join)
	require.Contains(t, succeed(t, "cat -values "+file), `Ada`)
	newCache(t, node, "custom", peercache.Options[front.Item]{Codec: struct{ front.Codec }{}})
	fail(t, "set k v -cache custom"+join, "encoded as custom Codec")

	client := startNode(t, peercache.Config{Client: true, Join: []string{node.Addr()}})
	for flag, cache := range map[string]*peercache.Cache[string]{
		"":               newCache(t, client, "remote", available),
		" -linearizable": newCache(t, client, "remote-linear", linear),
	} {
		require.NoError(t, cache.Set(t.Context(), "other", "v"))
		require.Equal(t, "hello", setAndGet(t, join+flag, cache))
		succeed(t, "backup -o - -caches "+cache.Name()+join)
	}
	stored, _ := findCache(node.Report(t.Context(), report.Options{}), "remote-linear")
	require.True(t, stored.Linearizable)
	require.Positive(t, stored.Keys, "a member should count the keys of a cache that it has not created")
	fail(t, "flush -cache remote -linearizable"+join, "is not Linearizable")
}

func TestSetDefaultsToTheLifetimeOfTheCache(t *testing.T) {
	long.Medium(t)
	t.Parallel()
	node := startNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	expiry := func(cache *peercache.Cache[string], flags string) time.Time {
		succeed(t, "set k v -cache "+cache.Name()+" -join "+node.Addr()+flags)
		e, ok, err := cache.LookupEntry(t.Context(), "k")
		require.NoError(t, err)
		require.True(t, ok)
		return e.Expires
	}
	fixed := newCache(t, node, "fixed", peercache.Options[string]{TTL: time.Hour})
	idle := newCache(t, node, "idle", peercache.Options[string]{IdleTTL: time.Hour})
	require.WithinDuration(t, time.Now().Add(time.Hour), expiry(fixed, ""), 30*time.Minute)
	require.WithinDuration(t, time.Now().Add(time.Hour), expiry(idle, ""), 30*time.Minute)
	require.WithinDuration(t, time.Now().Add(9*time.Hour), expiry(fixed, " -ttl 9h"), time.Minute)
	require.Zero(t, expiry(fixed, " -ttl 0"))
}

func TestUnknownCache(t *testing.T) {
	node := startNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	newItemCache(t, node, "users")
	for _, line := range []string{
		"get k", "set k v", "delete k", "touch k 1s", "owners k", "keys", "flush", "flush -linearizable",
		"backup -o - -caches users,shared",
	} {
		fail(t, line+" -join "+node.Addr(), `cache "shared" not found; the cluster's caches are ["users"]`)
	}
	require.Len(t, node.Report(t.Context(), report.Options{}).Caches, 1)
}
