package groupcache

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"strings"
	"time"

	pb "github.com/golang/groupcache/groupcachepb"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
)

// defaultLoadTimeout is the default for GroupOptions.LoadTimeout. The original
// groupcache has no timeout.
const defaultLoadTimeout = 10 * time.Minute

// hotCacheSampleRate controls how many of the values fetched through a custom
// PeerPicker are cached locally. One in every hotCacheSampleRate values is
// cached.
const hotCacheSampleRate = 10

// A getterError wraps an error returned by a getter in this process, so that
// Get can return the original error to local callers.
type getterError struct{ err error }

// Error returns the text of the getter's error.
func (e *getterError) Error() string { return e.err.Error() }

// Unwrap returns the getter's error.
func (e *getterError) Unwrap() error { return e.err }

// Local implements protocol.LocalError.
func (*getterError) Local(protocol.LocalMarker) {}

// A getterPanic is the error returned when a group's getter panics.
type getterPanic struct {
	group string
	cause peercache.PanicError
}

// Error returns a message with the group name and the panic value.
func (e *getterPanic) Error() string {
	return fmt.Sprintf("groupcache: group %q: getter panicked: %v", e.group, e.cause.Value)
}

// Unwrap returns a [*peercache.PanicError].
func (e *getterPanic) Unwrap() error { return &e.cause }

// An uncachedValue is an error that carries a value fetched from another
// process. The loader returns it to pass the value to local callers without the
// cache storing the value.
type uncachedValue struct{ value string }

// Error implements error.
func (e *uncachedValue) Error() string {
	return fmt.Sprintf("groupcache: remote value of %d bytes is not cached locally", len(e.value))
}

// Local implements protocol.LocalError.
func (*uncachedValue) Local(protocol.LocalMarker) {}

// localCallKey is the context key that marks a Get made in this process, as
// opposed to a request from a peer.
type localCallKey struct{}

// markLocalCall marks ctx as belonging to a Get made in this process. Only the
// HTTPPool.Context hook needs the mark, so ctx is returned unchanged if that
// hook is not set.
func (b *binding) markLocalCall(ctx context.Context) context.Context {
	if b.backend.pool == nil || b.backend.pool.Context == nil {
		return ctx
	}
	return context.WithValue(ctx, localCallKey{}, true)
}

// load is the Load function of the group's cache. On a standalone node, it
// first tries the program's custom PeerPicker. On a client node, it first tries
// the HTTP protocol of golang/groupcache. If that yields no value, load calls
// the getter.
func (b *binding) load(ctx context.Context, key string) (string, error) {
	switch {
	case b.backend.pool == nil:
		if value, ok := b.loadFromPicker(ctx, key); ok {
			return b.maybeCache(value)
		}
	case b.backend.client:
		if value, ok := b.backend.pool.getFromLegacyPeer(ctx, b.group, key); ok {
			return "", &uncachedValue{value}
		}
	}
	if p := b.backend.pool; p != nil && p.Context != nil && ctx.Value(localCallKey{}) == nil {
		ctx = p.contextFor(ctx, b.group.name, key)
	}
	return b.group.callGetter(ctx, key)
}

// callGetter calls the group's getter and updates the group's Stats. A panic is
// converted to an error. The error includes the stack trace, because the caller
// that requested the key may be in another process.
func (g *Group) callGetter(ctx context.Context, key string) (value string, err error) {
	g.Stats.LoadsDeduped.Add(1)
	defer func() {
		if p := recover(); p != nil {
			err = &getterError{&getterPanic{g.name, peercache.PanicError{Value: p, Stack: debug.Stack()}}}
		}
		if err != nil {
			g.Stats.LocalLoadErrs.Add(1)
		} else {
			g.Stats.LocalLoads.Add(1)
		}
	}()
	var view ByteView
	if err := g.getter.Get(ctx, key, ByteViewSink(&view)); err != nil {
		return "", &getterError{err}
	}
	return view.String(), nil
}

// loadFromPicker fetches key from the peer chosen by the program's custom
// PeerPicker. It returns false if no peer is chosen or the request fails.
func (b *binding) loadFromPicker(ctx context.Context, key string) (value string, ok bool) {
	peer, ok := b.group.peers().PickPeer(key)
	if !ok {
		return "", false
	}
	return b.group.getFromPeer(ctx, peer, key)
}

// getFromPeer fetches key from peer and records the outcome in the group's
// Stats.
func (g *Group) getFromPeer(ctx context.Context, peer ProtoGetter, key string) (value string, ok bool) {
	g.trackLegacyRequest(key, 1)
	defer g.trackLegacyRequest(key, -1)
	var out pb.GetResponse
	if err := peer.Get(ctx, &pb.GetRequest{Group: &g.name, Key: &key}, &out); err != nil {
		g.Stats.PeerErrors.Add(1)
		return "", false
	}
	g.Stats.PeerLoads.Add(1)
	g.Stats.LoadsDeduped.Add(1)
	return string(out.Value), true
}

// trackLegacyRequest adds delta to the number of outgoing ProtoGetter requests
// in flight for key.
func (g *Group) trackLegacyRequest(key string, delta int) {
	g.legacyMu.Lock()
	defer g.legacyMu.Unlock()
	if g.legacyInFlight == nil {
		g.legacyInFlight = make(map[string]int)
	}
	g.legacyInFlight[key] += delta
	if g.legacyInFlight[key] == 0 {
		delete(g.legacyInFlight, key)
	}
}

// getForLegacyPeer is like Get, but serves a request that arrived over the HTTP
// protocol of golang/groupcache. If this process is itself requesting the same
// key over that protocol, getForLegacyPeer loads the key locally instead of
// waiting for the response. Waiting would deadlock if processes with different
// peer lists forwarded the request to each other in a cycle.
func (g *Group) getForLegacyPeer(ctx context.Context, key string, dest Sink) error {
	g.legacyMu.Lock()
	cycle := g.legacyInFlight[key] > 0
	g.legacyMu.Unlock()
	b := g.binding.Load()
	if !cycle || b == nil {
		return g.Get(ctx, key, dest)
	}
	g.Stats.Gets.Add(1)
	g.Stats.Loads.Add(1)
	value, err := b.loadLocally(ctx, key)
	if err != nil {
		return err
	}
	return dest.SetString(value)
}

// maybeCache decides whether to cache a value that was fetched from a peer. As
// in golang/groupcache, one in ten values is cached, and maybeCache returns
// such a value normally. Any other value is wrapped in an uncachedValue error
// so that the cache does not store it.
func (b *binding) maybeCache(value string) (string, error) {
	if rand.N(hotCacheSampleRate) == 0 {
		return value, nil
	}
	return "", &uncachedValue{value}
}

// handleGetError returns the result of a Get whose cache lookup failed with
// err. Like golang/groupcache, it retries a load locally if the load failed in
// another process. If the retry fails too, the caller receives the error of the
// local getter. The retry can succeed if the value was too large to send, or if
// the failure was specific to the other process.
func (b *binding) handleGetError(ctx context.Context, key string, err error) (string, error) {
	load, ok := errors.AsType[*peercache.LoadError](err)
	if !ok {
		// The key or the value is too large to send between processes.
		if errors.Is(err, peercache.ErrTooLarge) {
			return b.loadLocally(ctx, key)
		}
		return "", err
	}
	if value, ok := errors.AsType[*uncachedValue](load.Err); ok {
		return value.value, nil
	}
	if getterErr, ok := errors.AsType[*getterError](load.Err); ok {
		return "", getterErr.err
	}
	for _, known := range b.group.opts.Errors {
		if errors.Is(err, known) {
			return "", err
		}
	}
	if errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
		return "", err
	}
	return b.loadLocally(ctx, key)
}

// loadLocally calls the getter without involving the cluster. Concurrent calls
// for a key share one getter call. Callers wait at most LoadTimeout, even if
// the getter ignores its context.
func (b *binding) loadLocally(ctx context.Context, key string) (string, error) {
	key = strings.Clone(key) // The load may outlive the caller.
	limit := b.options().LoadTimeout
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	result := b.group.localLoads.DoChan(key, func() (any, error) {
		loadCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
		defer cancel()
		value, err := b.group.callGetter(loadCtx, key)
		// The node is not involved in this load, so log panics here.
		if p, ok := errors.AsType[*peercache.PanicError](err); ok {
			b.backend.log.Error("getter panicked",
				"cache", b.group.name, "panic", fmt.Sprint(p.Value), "stack", string(p.Stack))
		}
		return value, err
	})
	select {
	case o := <-result:
		if getterErr, ok := errors.AsType[*getterError](o.Err); ok {
			return "", getterErr.err
		}
		return o.Val.(string), nil
	case <-timeout.C:
		return "", fmt.Errorf("groupcache: group %q: getter timed out after %v: %w",
			b.group.name, limit, context.DeadlineExceeded)
	case <-ctx.Done():
		return "", ctx.Err()
	}
}
