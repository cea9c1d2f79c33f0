package groupcache

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache"
)

// This file contains extensions that the original groupcache does not have.

// GroupOptions configures a group created by [NewGroupWithOptions]. The zero
// value gives the behavior of [NewGroup]. Options are not shared between
// processes. Each value is cached according to the options of the process that
// loaded it.
type GroupOptions struct {
	// TTL is how long a loaded value is cached. If zero, values stay cached
	// until they are evicted.
	TTL time.Duration

	// TTLFor optionally returns the TTL for each loaded value. If it returns
	// zero, TTL is used. If it returns a negative duration, the value is not
	// cached.
	TTLFor func(key, value string) time.Duration

	// NegativeTTL is how long a [peercache.ErrNotFound] from the getter is
	// cached. If zero, the error is not cached.
	NegativeTTL time.Duration

	// DisableNearLeases stops this process from caching hot keys that other
	// members own, unless NearTTL is set. By default, a member caches such keys
	// under a near-copy lease, and [Group.Set] and [Group.Remove] invalidate the copies
	// before they return. See [peercache.Options].DisableNearLeases.
	DisableNearLeases bool

	// NearTTL makes this process cache hot keys that other members own for a
	// fixed time instead of under a lease. Writes do not wait for these copies,
	// so the copies may be stale by up to NearTTL. A client holds no leases and
	// caches keys only if NearTTL is set. NearTTL must not exceed TTL unless
	// TTLFor is set.
	NearTTL time.Duration

	// DisableCompression stops this process from compressing loaded values.
	// See [peercache.Options].DisableCompression.
	DisableCompression bool

	// LoadTimeout limits the duration of one getter call. If zero, the limit is
	// ten minutes.
	LoadTimeout time.Duration

	// Errors lists sentinel errors that the getter may return. [errors.Is]
	// matches these errors even if the getter ran in another process. A remote
	// load that fails with one of them is not retried locally.
	Errors []error
}

// NewGroupWithOptions is like [NewGroup], but takes options such as a TTL. If
// the options are invalid, every Get on the group returns an error that
// describes the problem.
func NewGroupWithOptions(name string, cacheBytes int64, getter Getter, opts GroupOptions) *Group {
	return defaultRegistry.newGroup(name, cacheBytes, getter, opts)
}

// Set stores value under key for the whole cluster. When it returns nil, every
// live owner of the key has the value. Set copies value, so the caller may
// reuse the slice.
//
// The options and errors are the same as for [peercache.Cache.Set]. Without
// [peercache.WithTTL], the value expires after [GroupOptions].TTL.
func (g *Group) Set(ctx context.Context, key string, value []byte, opts ...peercache.SetOption) error {
	return g.withBinding(func(b *binding) error { return b.cache.Set(ctx, key, string(value), opts...) })
}

// Remove deletes keys from the whole cluster. When it returns nil, no live
// owner has the keys, and loads that were in flight cannot restore them. The
// errors are the same as for [peercache.Cache.Delete].
func (g *Group) Remove(ctx context.Context, keys ...string) error {
	return g.withBinding(func(b *binding) error { return b.cache.Delete(ctx, keys...) })
}

// withBinding calls f with the group's current binding. If the binding's cache
// could not be created, it returns that error instead.
func (g *Group) withBinding(f func(*binding) error) error {
	b := g.binding.Load()
	if b == nil {
		b = g.r.bind(g)
	}
	if b.err != nil {
		return b.err
	}
	return f(b)
}

// Node returns the node that backs the group. Use it to inspect the cluster
// with Stats, Members and Owners, to hand off this process's data with
// Shutdown, or to create native caches alongside the groups.
//
// The node is replaced when [HTTPPool.Set] adds this process to the peer list
// or removes it. Caches created on the previous node then fail with
// [peercache.ErrClosed].
func (g *Group) Node() *peercache.Node {
	b := g.binding.Load()
	if b == nil {
		b = g.r.bind(g)
	}
	return b.backend.node
}

// Configure calls fn to modify the configuration of the pool's node, for
// example to set Secret, Zone, ReplicationFactor or Logger. It must be called
// before the first [HTTPPool.Set] and panics otherwise.
//
// The pool overrides Advertise, Client, Path and Discover, and it wraps
// DialContext and TLS. TLS applies only to peers with https URLs. Each group
// adds its cacheBytes to MaxBytes. Setting a Secret disables the HTTP protocol
// of golang/groupcache unless [HTTPPool.AllowOld] is true.
//
// Without a Secret, the pool accepts any peer that your HTTP server admits, whatever
// TLS.ClientAuth specifies, and logs a warning unless Insecure is set.
func (p *HTTPPool) Configure(fn func(*peercache.Config)) {
	p.r.bindMu.Lock()
	defer p.r.bindMu.Unlock()
	if p.state.setCalled {
		panic("groupcache: Configure called after Set")
	}
	fn(p.state.config())
	p.hasSecret.Store(p.state.config().Secret != "")
}

// Err returns an error if the pool could not join the cluster in the way that
// [HTTPPool.Set] specified, and nil otherwise. There are two causes:
//
//   - The configuration is invalid. Groups then cache locally only.
//   - The URL passed to [NewHTTPPool] differs from this process's URL in the
//     peer list. Shortly after Set, the pool detects which listed URL leads to
//     this process and joins the cluster under that URL.
//
// Problems with reaching peers are reported by [peercache.Node.Stats] instead.
func (p *HTTPPool) Err() error {
	p.r.bindMu.Lock()
	err := p.state.startErr
	p.r.bindMu.Unlock()
	if err == nil {
		err = p.checkSelfURL()
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("groupcache: %w", err)
}
