package groupcache

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/network/peer"
)

const (
	minNodeBytes = 64 << 10 // lower bound on a node's memory limit
	maxCacheName = 255

	// discoveryPollInterval is how often to check whether a new node has found
	// the cluster.
	discoveryPollInterval = 2 * time.Millisecond
)

// A backend wraps a peercache node that holds the caches of the groups.
type backend struct {
	node   *peercache.Node
	log    *slog.Logger
	logs   task.LogQueue
	pool   *HTTPPool // nil for the standalone node
	client bool
	// previous is set when this process has changed from a member to a client.
	// It points to the backend that the process used as a member.
	previous *backend
	// closed is closed once the backend has been replaced and its node has shut
	// down.
	closed chan struct{}
	// baseBytes is the configured peercache.Config.MaxBytes. The node's memory
	// limit is baseBytes plus the cacheBytes of every group.
	baseBytes int64
	// discovered is closed when initial peer discovery has finished, or
	// immediately if the backend has no pool.
	discovered chan struct{}
	// isDiscovered is set just before the discovered channel is closed. Every
	// Get checks this flag, which is cheaper than checking the channel.
	isDiscovered atomic.Bool

	mu         sync.Mutex
	groupBytes int64 // sum of the groups' cacheBytes; guarded by mu
}

// newBackendLocked starts a node without waiting for its peers. The pool is nil
// for the standalone node, which serves groups while there is no cluster.
// r.bindMu must be held.
func (r *registry) newBackendLocked(cfg peercache.Config, pool *HTTPPool) (*backend, error) {
	log := cfg.Logger
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	b := &backend{
		pool:       pool,
		client:     cfg.Client,
		baseBytes:  cfg.MaxBytes,
		closed:     make(chan struct{}),
		discovered: make(chan struct{}),
	}
	cfg.MaxBytes = max(minNodeBytes, cfg.MaxBytes)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if discover := cfg.Discover; discover != nil {
		// peercache.Start waits for the first discovery round, but HTTPPool.Set
		// must not block. Cancel Start's context as soon as that round begins.
		cfg.Discover = func(c context.Context) ([]string, error) {
			cancel()
			return discover(c)
		}
	}
	// A program that has changed only its import path has no secret, and must start.
	unprotected := cfg.Advertise != "" && cfg.Secret == "" && !cfg.Insecure
	cfg.Insecure = true
	startup.SettingsOf(&cfg).Groupcache = true
	node, err := peercache.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	b.node = node
	b.log = b.logs.Logger(log).With("node", node.Self().Name, "addr", node.Addr())
	if unprotected {
		b.logs.Logger(cmp.Or(cfg.Logger, slog.Default())).Warn(peer.UnauthenticatedWarning,
			"node", node.Self().Name, "addr", node.Addr())
	}
	r.startStatsLocked()
	if pool == nil {
		b.finishDiscovery()
	} else {
		r.wg.Go(func() { b.runDiscovery(r.ctx) })
	}
	return b, nil
}

// runDiscovery waits until the node has either found the cluster's members or
// failed to reach any of them, but no longer than joinTimeout. It then closes
// b.discovered.
func (b *backend) runDiscovery(ctx context.Context) {
	defer b.finishDiscovery()
	timeout := time.NewTimer(joinTimeout)
	defer timeout.Stop()
	ticker := time.NewTicker(discoveryPollInterval)
	defer ticker.Stop()
	for !b.discoveryComplete() {
		select {
		case <-ticker.C:
		case <-timeout.C:
			return
		case <-b.closed: // the backend was replaced
			return
		case <-ctx.Done():
			return
		}
	}
	b.awaitConvergence(ctx)
}

// awaitConvergence waits up to convergeTimeout for the members of a newly
// formed cluster to agree on the key owners. Until they agree, several members
// may load the same key. A node that is alone or is joining an existing cluster
// does not wait.
func (b *backend) awaitConvergence(parent context.Context) {
	if len(b.node.Members()) <= 1 || b.node.Self().State == peercache.MemberJoining {
		return
	}
	ctx, cancel := context.WithTimeout(parent, convergeTimeout)
	defer cancel()
	_ = b.node.WaitReady(ctx)
}

func (b *backend) finishDiscovery() {
	b.isDiscovered.Store(true)
	close(b.discovered)
}

// awaitDiscovery blocks until initial peer discovery has finished. It returns
// ctx.Err() if ctx is done first.
func (b *backend) awaitDiscovery(ctx context.Context) error {
	if b.isDiscovered.Load() {
		return nil
	}
	select {
	case <-b.discovered:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hasOwners reports whether the node's routing table assigns keys to any
// member. This is also true for a member that has found no peers, because that
// member owns all keys itself.
func (b *backend) hasOwners() bool { return len(b.node.Owners("", "")) > 0 }

// isClosed reports whether the backend has been replaced and its node has shut
// down.
func (b *backend) isClosed() bool {
	select {
	case <-b.closed:
		return true
	default:
		return false
	}
}

// discoveryComplete reports whether initial peer discovery has finished. It has
// finished when the node's routing table has owners, or when the node is a
// client and none of its seeds is reachable.
func (b *backend) discoveryComplete() bool {
	if b.hasOwners() {
		return true
	}
	if !b.client {
		return false
	}
	seeds := b.node.Stats().Seeds // empty until every seed has been tried
	for _, s := range seeds {
		if s.Err == nil {
			return false // the seed is reachable and will soon be a member
		}
	}
	return len(seeds) > 0
}

// bind creates g's cache on the backend's node and raises the node's memory
// limit by g.cacheBytes. A failure is recorded in the binding's err field.
func (b *backend) bind(g *Group) *binding {
	bound := &binding{group: g, backend: b}
	b.mu.Lock()
	b.groupBytes += max(g.cacheBytes, 0)
	bound.err = b.node.SetMaxBytes(max(minNodeBytes, b.baseBytes+b.groupBytes))
	b.mu.Unlock()
	if bound.err == nil {
		bound.cache, bound.err = peercache.New(b.node, cacheName(g.name), bound.options())
	}
	if bound.err != nil {
		bound.err = fmt.Errorf("groupcache: group %q: %w", g.name, bound.err)
	}
	return bound
}

// cacheName returns the name of the cache that backs a group. This is the
// group's name, or a hash of it if the name is empty or too long for a cache.
func cacheName(group string) string {
	if group != "" && len(group) <= maxCacheName {
		return group
	}
	sum := sha256.Sum256([]byte(group))
	return "groupcache\x00" + hex.EncodeToString(sum[:])
}

// A binding connects a group to its cache on one backend. A group gets a new
// binding whenever the process joins or leaves the cluster.
type binding struct {
	group   *Group
	backend *backend
	cache   *peercache.Cache[string] // nil if err is set
	err     error

	mu sync.Mutex
	// lastStats holds the cache's counters as of the last update of
	// Group.Stats. It is guarded by mu.
	lastStats peercache.CacheStats
}

// options converts the group's options to options for its cache.
func (b *binding) options() peercache.Options[string] {
	o := b.group.opts
	options := peercache.Options[string]{
		Load:        b.load,
		LoadTimeout: o.LoadTimeout,
		TTL:         o.TTL,
		NegativeTTL: o.NegativeTTL,
		NearTTL:     o.NearTTL,
		MaxBytes:    b.group.cacheBytes,
		Errors:      o.Errors,

		DisableNearLeases:  o.DisableNearLeases,
		DisableCompression: o.DisableCompression,
	}
	if options.LoadTimeout == 0 {
		options.LoadTimeout = defaultLoadTimeout
	}
	if b.group.cacheBytes <= 0 {
		options.MaxBytes = 0
		options.LoadTTL = func(string, string) time.Duration { return -1 }
	} else if o.TTLFor != nil {
		options.LoadTTL = o.TTLFor
	}
	return options
}

// updateStats brings the group's Stats up to date. It adds the peer requests
// and peer errors that the cache has counted since the previous call.
func (b *binding) updateStats() {
	if b.cache == nil {
		return
	}
	now := b.cache.Stats()
	b.mu.Lock()
	defer b.mu.Unlock()
	stats := &b.group.Stats
	stats.ServerRequests.Add(max(0, now.ServerRequests-b.lastStats.ServerRequests))
	stats.PeerErrors.Add(max(0, now.PeerErrors-b.lastStats.PeerErrors))
	b.lastStats.ServerRequests = max(now.ServerRequests, b.lastStats.ServerRequests)
	b.lastStats.PeerErrors = max(now.PeerErrors, b.lastStats.PeerErrors)
}
