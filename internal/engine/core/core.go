package core

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"golang.org/x/sync/singleflight"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/heapsize"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/combine"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/near"
	"github.com/peercache/peercache/internal/state/store"
)

// A Node holds the components that the caches of one node share. Its fields must
// not change after the first call of [Open].
type Node struct {
	Local      *local.Member
	Memory     *store.Memory
	Store      *store.Store
	Peers      *peer.Pool
	Membership *membership.Membership
	Limits     *membership.Limits
	Shards     *repair.Shards
	Loader     *load.Loader
	Reader     *read.Reader
	Writer     *replication.Writer
	Queues     *combine.Queues
	Linear     *linear.Engine

	Client bool // Config.Client
	// PublicError converts the errors of package protocol to the exported types of
	// package peercache, and returns other errors unchanged.
	PublicError func(error) error

	buffers sync.Pool // pool of *readBuffer
	// scratch maps a type *V to its [Handle].Scratch. The caches of one type share
	// a pool, because a pool takes 128 bytes per CPU.
	scratch sync.Map
}

// A Handle connects a Cache to its core. [Open] fills it in, and it is then read-only
// and safe for concurrent use.
//
// It is a struct and not an interface, because the arguments of an interface's methods
// escape to the heap. Every hit of GetOrLoad would then allocate the caller's function.
type Handle struct {
	Hits NearHits
	// Scratch is a pool of *V. A method with a scratch parameter takes such a pointer, and
	// may decode a value into it. The core never keeps the pointer.
	Scratch   *sync.Pool
	HasLoader bool // whether Options.Load or Options.LoadMany is set
	Linear    bool // whether the cache is Linearizable
	Name      string

	impl any // the *core
}

// NearHits is the part of [read.Hits] that the shell calls.
type NearHits interface {
	Near(ctx context.Context, key string, mayLoad bool) (e *near.Entry, hash uint64)
}

// A core is the part of a Cache that does not depend on the type of its values.
type core struct {
	n          *Node
	ns         *store.Namespace
	reg        *store.Registration
	engine     engine
	opts       Options
	defaultSet SetOptions // options of a write without a SetOption; read-only
	hasLoader  bool       // whether Options.Load or Options.LoadMany is set
	linear     bool       // whether the cache is Linearizable

	values  ValueType
	sizer   *heapsize.Sizer
	near    *near.Cache
	hits    *read.Hits
	decodes singleflight.Group                         // see decodeShared
	awaited atomic.Pointer[weak.Pointer[awaitedValue]] // see decodeAwaited
	copying sync.Map                                   // key hash to chan struct{}; see getLarge

	ctx          context.Context // canceled when the cache or its node is closed
	cancel       context.CancelFunc
	closeOnce    sync.Once
	decodeWarned atomic.Bool // whether a decoding failure has been logged
	tagsWarned   atomic.Bool // whether a loaded value with too many tags has been logged
}

// An engine implements the reads and writes of one consistency model.
//
// An engine may keep its arguments, except for the value of a Borrowed write, so
// a core passes copies of its caller's keys. The keys of one FindMany share an
// allocation; see clone.Packed.
type engine interface {
	Find(ctx context.Context, ns *store.Namespace, key string, o read.Options) read.Result
	FindMany(ctx context.Context, ns *store.Namespace, keys []string, o read.Options) []read.Result
	Scan(ctx context.Context, ns *store.Namespace, q protocol.Scan) ([]read.ScanItem, protocol.Cursor, error)
	Count(ctx context.Context, ns *store.Namespace) (int, error)
	Write(ctx context.Context, ns *store.Namespace, writes []*replication.Write)
	Clear(ctx context.Context, ns *store.Namespace) error
}

// availableEngine is the engine of Available caches.
type availableEngine struct {
	*read.Reader
	*replication.Writer
}

// Open creates a core, adds it to n, and fills in h. cache is the *Cache that contains h.
// The caller has validated name and opts.
func Open(h *Handle, n *Node, name string, opts Options, values ValueType, cache any) error {
	if n.Local.Ctx.Err() != nil {
		return protocol.ErrClosed
	}
	scratch, _ := n.scratch.LoadOrStore(values.pointer, new(sync.Pool))
	var c *core
	err := n.Store.Namespaces.Register(strings.Clone(name), func(ns *store.Namespace) *store.Registration {
		// Fill in the handle now, because LookupCache can find the cache as soon as this
		// function returns.
		c = newCore(n, ns, opts, values, cache)
		*h = Handle{
			Hits:      c.hits,
			Scratch:   scratch.(*sync.Pool),
			HasLoader: c.hasLoader,
			Linear:    c.linear,
			Name:      ns.Name,
			impl:      c,
		}
		return c.reg
	})
	if err != nil {
		return err
	}
	limits := protocol.CacheLimits{MinBytes: opts.MinBytes, MaxBytes: opts.MaxBytes}
	n.Limits.SetLocal(c.ns, limits)
	n.warnIfCacheExceedsDefault(name, limits)
	n.Memory.LimitNear(c.reg, opts.MaxBytes)
	if err := n.Linear.Register(c.ns); err != nil {
		h.Close()
		return protocol.Errorf("New %q: %w", name, err)
	}
	return nil
}

// warnIfCacheExceedsDefault warns if a new cache asks for more memory than the
// node's default limit allows. That is not an error, because the default depends
// on the container, and a smaller container must not keep a program from starting.
//
// The node's limit bounds the cache, whose own limits stay as they are. They thus
// agree with the limits on larger members, and apply again after SetMaxBytes.
func (n *Node) warnIfCacheExceedsDefault(name string, cache protocol.CacheLimits) {
	limit := n.Memory.Limit()
	if !limit.IsDefault() || n.Client {
		return
	}
	if cache.MaxBytes > limit.Bytes {
		n.Local.Warn("Options.MaxBytes lowered to the default Config.MaxBytes",
			"cache", name, "bytes", cache.MaxBytes, "max_bytes", limit.Bytes, "source", limit.Source.String())
	}
	if cache.MinBytes > 0 && !n.Store.Entries.ReservesFit() {
		n.Local.Warn("Options.MinBytes lowered to fit the default Config.MaxBytes",
			"cache", name, "bytes", cache.MinBytes, "max_bytes", limit.Bytes, "source", limit.Source.String())
	}
}

// newCore returns the core of a cache in the given namespace.
func newCore(n *Node, ns *store.Namespace, opts Options, values ValueType, cache any) *core {
	c := &core{
		n:          n,
		ns:         ns,
		engine:     availableEngine{Reader: n.Reader, Writer: n.Writer},
		opts:       opts,
		defaultSet: SetOptions{TTL: opts.TTL},
		hasLoader:  opts.Load != nil || opts.LoadMany != nil,
		linear:     opts.Consistency == Linearizable,
		values:     values,
		sizer:      heapsize.For(values.pointer.Elem(), values.mayShare),
	}
	if c.linear {
		c.engine = n.Linear
	}
	c.ctx, c.cancel = context.WithCancel(n.Local.Ctx)

	// The registration and the near cache need each other: the store invalidates the
	// near cache through the registration, which also accounts for the near cache's memory.
	c.reg = c.newRegistration(cache)
	c.near = near.New(near.Config{
		Items:       values.items,
		Now:         n.Local.Clock.Elapsed,
		Keyspace:    ns.Keyspace,
		Raw:         values.codecID == codec.BytesID || values.codecID == codec.StringID,
		Weak:        values.isPlainBytes(),
		AddOverhead: c.reg.AddOverhead,
		OnPut:       n.Memory.NearGrew,
	})
	c.reg.Near = c.near

	c.hits = n.Reader.NewHits(read.HitOptions{
		Namespace:     ns,
		Cache:         c.near,
		CodecID:       values.codecID,
		Fingerprint:   values.fingerprint,
		Ctx:           c.ctx,
		Mismatched:    &c.reg.Mismatched,
		Linear:        c.linear,
		MayReportMiss: n.Membership.IsSizeConfirmed,
		Decoder:       nearCache{c},
		Memory:        n.Memory,
	})
	return c
}

// newRegistration returns the registration through which the store and the
// engines reach the cache.
func (c *core) newRegistration(cache any) *store.Registration {
	reg := &store.Registration{Ctx: c.ctx}
	reg.CacheSettings = store.CacheSettings{
		Timeout:        c.opts.LoadTimeout,
		StaleTimeout:   c.opts.StaleTimeout,
		ErrorBackoff:   c.opts.ErrorBackoff,
		ReadReplicas:   c.opts.ReadReplicas,
		Linear:         c.linear,
		UsesNearLeases: !c.linear && !c.opts.DisableNearLeases && c.opts.NearTTL == 0 && !c.n.Client,
		Cache:          cache,
		Options:        &c.opts,
		Codec:          codec.NameOf(c.values.codecID),

		DisableCompression: c.opts.DisableCompression,
	}
	reg.LoadSlots = task.NewSemaphore(c.opts.MaxLoads)
	reg.Substitutes = sync.OnceValue(func() *store.Substitutes {
		return store.NewSubstitutes(c.n.Memory.Size(), c.n.Local.Clock.Elapsed, reg.AddOverhead)
	})
	if c.hasLoader {
		reg.Load = c.load
		reg.RefreshSlots = c.n.Loader.NewRefreshSlots(c.opts.MaxLoads)
	}
	if c.opts.LoadMany != nil {
		reg.LoadMany = c.loadMany
		reg.MaxBatchKeys = c.opts.LoadManyMax
	}
	if c.linear {
		reg.StorageStats = func() bytestore.NamespaceStats { return c.n.Linear.LocalStats(c.ns.Name) }
	}
	return reg
}

// NamespaceOf returns the namespace of a cache, even after Close. It is not a method of
// Handle, because its signature mentions the store; see the package documentation.
func NamespaceOf(h *Handle) *store.Namespace { return h.impl.(*core).ns }

// Close implements Cache.Close.
//
//go:noinline
func (h *Handle) Close() {
	c := h.impl.(*core)
	c.closeOnce.Do(func() {
		c.cancel()
		// Disable the near cache while it still receives invalidations. After
		// Unregister, they are confirmed without dropping any copy.
		c.n.Memory.DisableNear(c.reg)
		c.reg.Loads.Close()
		if running := c.reg.Loads.Wait(time.After(task.CloseGrace)); running > 0 {
			c.n.Local.Log.Warn("cache closed with loader calls still running", "cache", c.ns.Name, "calls", running)
		}
		c.n.Loader.CacheClosed(c.ns)
		c.n.Limits.RemoveLocal(c.ns)
		c.n.Linear.Unregister(c.ns.Name)
		c.n.Store.Namespaces.Unregister(c.ns)
		c.n.Memory.Rebalance()
	})
}

// checkServing returns an error if the cache is closed, or has stopped because
// of a consistency mismatch.
func (c *core) checkServing() error {
	if c.ctx.Err() != nil {
		return protocol.ErrClosed
	}
	return c.n.Linear.CheckMismatch(c.ns)
}

// KeyErrors maps each key that has failed in a batch to its error. It is nil if no key
// has failed, so that a successful call allocates no map.
type KeyErrors map[string]error

// add records the error of a key.
func (e *KeyErrors) add(key string, err error) {
	if *e == nil {
		*e = make(KeyErrors)
	}
	(*e)[key] = err
}

// checkKey returns an error that wraps ErrTooLarge if key is too long.
func checkKey(key string) error {
	if len(key) > protocol.MaxKeyBytes {
		return fmt.Errorf("%w: key is %d bytes, limit is %d",
			protocol.ErrTooLarge, len(key), protocol.MaxKeyBytes)
	}
	return nil
}

// wrapError converts an internal error to the error that callers see, adding
// the cache name. It never adds the key, which may be a secret. If a loader failed
// with an error listed in Options.Errors, errors.Is matches the result against the
// corresponding error in this cache's list.
func (c *core) wrapError(err error) error {
	if err == nil {
		return nil
	}
	if load, ok := errors.AsType[*protocol.LoadError](err); ok {
		if sentinel := c.asListed(load); sentinel != nil {
			target := c.opts.Errors[sentinel.Index]
			if sentinel.Local != nil {
				target = errors.Join(target, sentinel.Local)
			}
			cause := &protocol.RemoteError{Is: target, Text: sentinel.Text}
			return c.n.PublicError(&protocol.LoadError{Member: load.Member, Err: cause})
		}
	}
	if err = c.n.PublicError(err); errors.Is(err, protocol.ErrLoad) || errors.Is(err, protocol.ErrClosed) {
		return err
	}
	return protocol.Errorf("cache %q: %w", c.ns.Name, err)
}

// asListed returns the SentinelError in err if it stands for an element of this cache's
// Options.Errors, and nil otherwise.
func (c *core) asListed(err error) *protocol.SentinelError {
	s, ok := errors.AsType[*protocol.SentinelError](err)
	if !ok || s.Index >= len(c.opts.Errors) || c.opts.Errors[s.Index].Error() != s.Name {
		return nil
	}
	return s
}

// CallRecovering calls f, which runs a function of the application, and converts a
// panic into an error. The cache and name arguments identify the function in the error.
func CallRecovering(cache, name string, f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = protocol.Errorf("cache %q: %s: %w", cache, name, task.NewPanicError(p))
		}
	}()
	return f()
}
