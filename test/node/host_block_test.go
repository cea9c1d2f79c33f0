package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
	"github.com/peercache/peercache/tracing"
)

// blockedHooks lists the functions and interfaces that an application can supply.
// A name is the path of a field, or a method that takes the hook as an argument.
// The text after a colon distinguishes several functions of one hook.
var blockedHooks = []string{
	"Config.Logger:Handle", "Config.Logger:Enabled", "Config.Logger:WithAttrs", "Config.Logger:Default",
	"Config.Discover", "Config.DialContext", "Config.Listener", "Config.TLS",
	"Config.Events.MemberJoined", "Config.Events.MemberChanged", "Config.Events.MemberLeft",
	"Config.Events.TableChanged", "Config.Events.ShardsSynced", "Config.Events.SnapshotFailed",
	"Config.Events.Key.Set", "Config.Events.Key.Deleted", "Config.Events.Key.Expired", "Config.Events.Key.Evicted",
	"Options.Load", "Options.LoadMany", "Options.LoadTTL", "Options.TagsFor", "Options.Clone", "Options.Errors",
	"Options.Codec:Append", "Options.Codec:Decode",
	"Cache.GetOrLoad", "Cache.GetManyOrLoad", "Cache.Update", "Cache.All", "Cache.Keys",
	"Node.SetTracer.Start", "Node.SetTracer.Start:end", "Node.SetTracer.Inject", "Node.SetTracer.Extract",
	"Node.Snapshot", "Node.Snapshot.Progress", "Node.Restore", "Node.Restore.Progress",
}

// exemptHooks gives the reason why TestBlockedHook omits each of the other hooks.
var exemptHooks = map[string]string{
	"Config.Consensus":              "applications cannot implement it",
	"Config.Events.GroupLost":       "needs a loss of data; shares the queue of MemberJoined",
	"Config.Events.ReplicaMismatch": "needs a loss of data; shares the queue of MemberJoined",
	"Node.Format":                   "only writes a string",
	"Node.ServeHTTP":                "supplies a connection, like Config.Listener",
}

// TestEveryHookIsListed fails if the API gains a hook that TestBlockedHook lacks.
func TestEveryHookIsListed(t *testing.T) {
	found := make(map[string]bool)
	findHooks(found, "Config", reflect.TypeFor[peercache.Config]())
	findHooks(found, "Options", reflect.TypeFor[peercache.Options[int]]())
	findHooks(found, "consensus.Options", reflect.TypeFor[consensus.Options]())
	for name, receiver := range map[string]reflect.Type{
		"Node":  reflect.TypeFor[*peercache.Node](),
		"Cache": reflect.TypeFor[*peercache.Cache[int]](),
	} {
		for method := range receiver.Methods() {
			for argument := range method.Type.Ins() {
				findHooks(found, name+"."+method.Name, argument)
			}
			for result := range method.Type.Outs() {
				if result.Kind() == reflect.Func { // An iterator calls the body of a loop.
					found[name+"."+method.Name] = true
				}
			}
		}
	}
	listed := make(map[string]bool)
	for _, name := range slices.Concat(blockedHooks, slices.Collect(maps.Keys(exemptHooks))) {
		hook, _, _ := strings.Cut(name, ":")
		listed[hook] = true
	}
	require.Equal(t, found, listed)
}

// findHooks adds the paths of the functions and interfaces within typ to found.
func findHooks(found map[string]bool, path string, typ reflect.Type) {
	if typ == reflect.TypeFor[context.Context]() || typ == reflect.TypeFor[time.Time]() {
		return
	}
	switch typ.Kind() {
	case reflect.Func, reflect.Interface, reflect.Chan:
		found[path] = true
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		findHooks(found, path, typ.Elem())
	case reflect.Struct:
		if !strings.Contains(typ.PkgPath(), "peercache") { // such as slog.Logger or tls.Config
			found[path] = true
			return
		}
		for field := range typ.Fields() {
			if field.IsExported() {
				findHooks(found, path+"."+field.Name, field.Type)
			}
		}
	}
}

// TestBlockedHook blocks each hook in turn on member 0, while one member joins and
// another leaves. No read on any member may be stale, and no call on the other
// members may fail. The test replaces slog's default logger, so it is not parallel.
func TestBlockedHook(t *testing.T) {
	for _, hook := range blockedHooks {
		t.Run(hook, func(t *testing.T) {
			switch hook {
			case "Config.Logger:Handle":
			case "Config.DialContext", "Options.Codec:Decode", "Node.SetTracer.Inject", "Node.SetTracer.Extract":
				long.Medium(t)
			default:
				long.Test(t)
			}
			synctest.Test(t, func(t *testing.T) { runWithBlockedHook(t, hook) })
		})
	}
}

func runWithBlockedHook(t *testing.T, hook string) {
	b := &blocker{hook: hook, release: make(chan struct{})}
	w := &hookWorkload{t: t, traced: strings.HasPrefix(hook, "Node.SetTracer")}
	defer w.calls.Wait()
	defer close(b.release)
	authority := clustertest.NewAuthority(t)
	c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus, func(i int, cfg *peercache.Config) {
		// The fifth member makes the zones unequal, which every member warns about.
		cfg.Zone = fmt.Sprint("zone-", i/4)
		if hook == "Config.TLS" {
			cfg.TLS = authority.Mutual(t, clustertest.HostOf(t, cfg))
		}
		if i == 0 {
			b.configure(t, cfg)
		}
	})
	blocked := w.newMember(c.Nodes[0], b)
	writer := w.newMember(c.Nodes[1], new(blocker))
	reader := w.newMember(c.Nodes[2], new(blocker))
	c.WaitAgree()
	round := func() {
		w.write(writer)
		w.read(reader)
		w.read(blocked)
		w.callHooks(blocked)
		time.Sleep(400 * time.Millisecond)
	}
	rounds := func() {
		for range 3 {
			round()
		}
	}
	rounds()
	w.snapshot, _ = clustertest.Snapshot(t, writer.node, snapshot.Options{Caches: []string{"things"}})

	b.armed.Store(true)
	c.Nodes[0].Rediscover()
	round()
	c.Start(4)
	if hook == "Config.Logger:Default" {
		// The default logger receives only warnings, and the warning about the zones is delayed.
		c.WaitFor("member 0 warns", 5*time.Minute, b.reached.Load)
	}
	rounds()
	clustertest.WaitGracePeriod(c)
	rounds()
	left := make(chan error, 1)
	go func() { left <- c.Nodes[3].Shutdown(t.Context()) }()
	rounds()
	// A blocked TLS callback prevents new connections in both directions. As with that
	// network fault, member 0 cannot copy shards, so the handoff to it times out.
	if err := <-left; err != nil && hook == "Config.TLS" {
		require.ErrorContains(t, err, "shard handoff to node-0")
	} else {
		require.NoError(t, err)
	}
	round()
	time.Sleep(hookCallTimeout)
	require.True(t, b.reached.Load(), "the hook was never called")

	var closed atomic.Bool
	w.calls.Go(func() { closed.Store(c.Nodes[0].Close() == nil) })
	c.WaitFor("Close returns", 2*time.Second, closed.Load)
}

const (
	hookKeys        = 16
	hookCallTimeout = 4 * time.Second
)

// A hookWorkload writes increasing numbers, and checks that no read returns a
// number below the last acknowledged one.
type hookWorkload struct {
	t        *testing.T
	traced   bool
	calls    sync.WaitGroup
	source   atomic.Int64 // the number that is being written, and that loaders return
	acked    int64        // the number that all keys have reached
	snapshot []byte
}

// A hookMember holds the caches of one member of a hookWorkload.
type hookMember struct {
	*blocker
	node                                     *peercache.Node
	written, loaded, aside, linear, counters *peercache.Cache[int64]
	small                                    *peercache.Cache[string] // evicts and expires its values
}

func (w *hookWorkload) newMember(node *peercache.Node, b *blocker) *hookMember {
	create := func(name string, o peercache.Options[int64]) *peercache.Cache[int64] {
		cache, err := peercache.New(node, name, o)
		require.NoError(w.t, err)
		return cache
	}
	m := &hookMember{blocker: b, node: node}
	m.counters = create("counters", peercache.Options[int64]{})
	m.small = clustertest.NewCache(w.t, node, peercache.Options[string]{MaxBytes: 64 << 10, TTL: time.Second})
	o := peercache.Options[int64]{
		Codec: blockingCodec{b},
		Clone: func(v int64) int64 { return afterHook(b, "Options.Clone", v) },
	}
	m.written = create("written", o)
	o.Consistency = peercache.Linearizable
	m.linear = create("linear", o)
	o.Consistency = peercache.Available
	o.LoadTTL = func(string, int64) time.Duration { return afterHook(b, "Options.LoadTTL", time.Hour) }
	o.TagsFor = func(string, int64) []string { return afterHook(b, "Options.TagsFor", []string{"tag"}) }
	m.aside = create("aside", o)
	o.Errors = []error{blockingError{b}}
	o.Load = func(_ context.Context, key string) (int64, error) {
		if strings.HasPrefix(key, "failing") {
			return 0, blockingError{b}
		}
		return afterHook(b, "Options.Load", w.source.Load()), nil
	}
	o.LoadMany = w.batchLoader(b, "Options.LoadMany")
	m.loaded = create("loaded", o)
	if w.traced {
		node.SetTracer(b.tracer())
	}
	return m
}

func (w *hookWorkload) batchLoader(b *blocker, hook string) func(context.Context, []string) (map[string]int64, error) {
	return func(_ context.Context, keys []string) (map[string]int64, error) {
		values := make(map[string]int64)
		for _, key := range keys {
			values[key] = w.source.Load()
		}
		return afterHook(b, hook, values), nil
	}
}

// start runs a call in the background. Only calls on the blocked member may fail.
func (w *hookWorkload) start(group *sync.WaitGroup, m *hookMember, name string, call func(context.Context) error) {
	group.Go(func() {
		ctx, cancel := context.WithTimeout(w.t.Context(), hookCallTimeout)
		defer cancel()
		if err := call(ctx); err != nil && !m.armed.Load() {
			w.t.Errorf("%s on %v: %v", name, m.node, err)
		}
	})
}

// write raises all keys to the next number.
func (w *hookWorkload) write(m *hookMember) {
	next := w.source.Add(1)
	var writes sync.WaitGroup
	start := func(name string, call func(context.Context) error) { w.start(&writes, m, name, call) }
	for i := range hookKeys {
		key := strconv.Itoa(i)
		start("Set", func(ctx context.Context) error { return m.written.Set(ctx, key, next) })
		start("Delete", func(ctx context.Context) error { return m.aside.Delete(ctx, key) })
		start("Increment", func(ctx context.Context) error {
			return clustertest.Err(peercache.Increment(ctx, m.counters, key, 1))
		})
		start("evicting Set", func(ctx context.Context) error {
			return m.small.Set(ctx, fmt.Sprint(next, i), strings.Repeat("x", 6<<10))
		})
	}
	start("DeleteTag", func(ctx context.Context) error { return m.loaded.DeleteTag(ctx, "tag") })
	start("linearizable Set", func(ctx context.Context) error { return m.linear.Set(ctx, "0", next) })
	start("Update", m.update)
	writes.Wait()
	if w.t.Failed() {
		w.t.FailNow()
	}
	w.acked = next
}

func (m *hookMember) update(ctx context.Context) error {
	add := func(old int64, _ bool) (int64, error) { return afterHook(m.blocker, "Cache.Update", old+1), nil }
	return clustertest.Err(m.written.Update(ctx, "updated", add))
}

// read starts reads of all keys.
func (w *hookWorkload) read(m *hookMember) {
	acked := w.acked
	check := func(name, key string, get func(context.Context, string) (int64, error)) {
		w.start(&w.calls, m, name, func(ctx context.Context) error {
			v, err := get(ctx, key)
			answered := err == nil || errors.Is(err, peercache.ErrNotFound)
			if answered && v < acked {
				w.t.Errorf("stale %s on %v: got %d after write %d", name, m.node, v, acked)
			}
			return err
		})
	}
	load := func(context.Context) (int64, error) {
		return afterHook(m.blocker, "Cache.GetOrLoad", w.source.Load()), nil
	}
	getOrLoad := func(ctx context.Context, key string) (int64, error) { return m.aside.GetOrLoad(ctx, key, load) }
	getMany := func(ctx context.Context, key string) (int64, error) {
		values, err := m.loaded.GetMany(ctx, []string{key, key + "b"})
		return values[key], err
	}
	getManyOrLoad := func(ctx context.Context, key string) (int64, error) {
		values, err := m.aside.GetManyOrLoad(ctx, []string{key}, w.batchLoader(m.blocker, "Cache.GetManyOrLoad"))
		return values[key], err
	}
	for i := range hookKeys {
		key := strconv.Itoa(i)
		check("Get", key, m.written.Get)
		check("Get of a counter", key, m.counters.Get)
		if (i+int(acked))%2 == 0 {
			check("loading Get", key, m.loaded.Get)
			check("GetOrLoad", key, getOrLoad)
		} else {
			check("GetMany", key, getMany)
			check("GetManyOrLoad", key, getManyOrLoad)
		}
	}
	check("linearizable Get", "0", m.linear.Get)
}

// callHooks starts the calls that reach the remaining hooks of the blocked member.
func (w *hookWorkload) callHooks(m *hookMember) {
	if !m.armed.Load() {
		return
	}
	start := func(call func(context.Context) error) { w.start(&w.calls, m, m.hook, call) }
	failing := fmt.Sprint("failing", w.acked)
	start(func(ctx context.Context) error { return clustertest.Err(m.loaded.Get(ctx, failing)) })
	start(m.update)
	switch m.hook {
	case "Cache.All":
		start(func(ctx context.Context) error {
			for range m.written.All(ctx, "") {
				m.at("Cache.All")
			}
			return nil
		})
	case "Cache.Keys":
		start(func(ctx context.Context) error {
			for range m.written.Keys(ctx, "") {
				m.at("Cache.Keys")
			}
			return nil
		})
	case "Node.Snapshot", "Node.Snapshot.Progress":
		o := snapshot.Options{Progress: func(_, _ int64) { m.at("Node.Snapshot.Progress") }}
		file := blockingFile{b: m.blocker}
		start(func(ctx context.Context) error { return clustertest.Err(m.node.Snapshot(ctx, file, o)) })
	case "Node.Restore", "Node.Restore.Progress":
		o := snapshot.RestoreOptions{Progress: func(_, _ int64) { m.at("Node.Restore.Progress") }}
		file := io.MultiReader(bytes.NewReader(w.snapshot[:len(w.snapshot)/2]),
			blockingFile{m.blocker, bytes.NewReader(w.snapshot[len(w.snapshot)/2:])})
		start(func(ctx context.Context) error { return clustertest.Err(m.node.Restore(ctx, file, o)) })
	}
}

// A blocker blocks the calls of one hook from when it is armed until release is
// closed. The zero blocker blocks nothing.
type blocker struct {
	hook           string
	armed, reached atomic.Bool
	release        chan struct{}
}

// at is called by every hook with the hook's name.
func (b *blocker) at(hook string) {
	if hook == b.hook && b.armed.Load() {
		b.reached.Store(true)
		<-b.release
	}
}

// afterHook returns v after calling b.at.
func afterHook[T any](b *blocker, hook string, v T) T {
	b.at(hook)
	return v
}

// configure sets the hooks of cfg.
func (b *blocker) configure(t *testing.T, cfg *peercache.Config) {
	cfg.Logger = slog.New(blockingHandler{slog.DiscardHandler, b})
	cfg.Listener = blockingListener{cfg.Listener, b}
	cfg.Discover = func(context.Context) ([]string, error) { return afterHook(b, "Config.Discover", cfg.Join), nil }
	dial := cfg.DialContext
	cfg.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		b.at("Config.DialContext")
		return dial(ctx, network, address)
	}
	cfg.Events = new(peercache.Events)
	b.setEvents("Config.Events", reflect.ValueOf(cfg.Events).Elem())
	switch b.hook {
	case "Config.TLS":
		cfg.TLS.VerifyConnection = func(tls.ConnectionState) error { return afterHook[error](b, "Config.TLS", nil) }
	case "Config.Logger:Default":
		recordDefaultLog(t) // restores the default logger when the test ends
		slog.SetDefault(cfg.Logger)
		cfg.Logger = nil
	case "Config.Events.SnapshotFailed":
		cfg.SnapshotDir = os.DevNull
		cfg.SnapshotEvery = time.Second
	}
}

// setEvents sets all callbacks within the struct v.
func (b *blocker) setEvents(path string, v reflect.Value) {
	for field, value := range v.Fields() {
		hook := path + "." + field.Name
		if value.Kind() == reflect.Struct {
			b.setEvents(hook, value)
			continue
		}
		value.Set(reflect.MakeFunc(field.Type, func([]reflect.Value) []reflect.Value {
			b.at(hook)
			return nil
		}))
	}
}

func (b *blocker) tracer() *tracing.Tracer {
	return &tracing.Tracer{
		Start: func(ctx context.Context, _ tracing.Span) (context.Context, func(error)) {
			b.at("Node.SetTracer.Start")
			return ctx, func(error) { b.at("Node.SetTracer.Start:end") }
		},
		Inject: func(context.Context) string { return afterHook(b, "Node.SetTracer.Inject", "trace") },
		Extract: func(ctx context.Context, _ string) context.Context {
			return afterHook(b, "Node.SetTracer.Extract", ctx)
		},
	}
}

type blockingHandler struct {
	slog.Handler
	b *blocker
}

func (h blockingHandler) Enabled(context.Context, slog.Level) bool {
	return afterHook(h.b, "Config.Logger:Enabled", true)
}

func (h blockingHandler) WithAttrs([]slog.Attr) slog.Handler {
	return afterHook(h.b, "Config.Logger:WithAttrs", h)
}

func (h blockingHandler) Handle(context.Context, slog.Record) error {
	h.b.at("Config.Logger:Handle")
	h.b.at("Config.Logger:Default")
	return nil
}

type blockingListener struct {
	net.Listener
	b *blocker
}

func (l blockingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return afterHook(l.b, "Config.Listener", conn), err
}

type blockingCodec struct{ b *blocker }

func (c blockingCodec) Append(dst []byte, v int64) ([]byte, error) {
	c.b.at("Options.Codec:Append")
	return strconv.AppendInt(dst, v, 10), nil
}

func (c blockingCodec) Decode(data []byte) (int64, error) {
	c.b.at("Options.Codec:Decode")
	return strconv.ParseInt(string(data), 10, 64)
}

type blockingError struct{ b *blocker }

func (e blockingError) Error() string { return afterHook(e.b, "Options.Errors", "load failed") }

type blockingFile struct {
	b       *blocker
	content io.Reader
}

func (f blockingFile) Read(p []byte) (int, error) {
	return afterHook(f.b, "Node.Restore", f.content).Read(p)
}
func (f blockingFile) Write(p []byte) (int, error) {
	return afterHook(f.b, "Node.Snapshot", len(p)), nil
}
