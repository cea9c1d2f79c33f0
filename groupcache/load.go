package groupcache

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"time"

	pb "github.com/golang/groupcache/groupcachepb"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
)

// defaultLoadTimeout is GroupOptions.LoadTimeout's default. The original has
// no bound at all.
const defaultLoadTimeout = 10 * time.Minute

// keepOneIn is how many values of a picked peer one is kept of.
const keepOneIn = 10

// A getterError is what a getter returned in this process, so that the callers
// that are in this process too get it as it was.
type getterError struct{ err error }

// Error implements error.
func (e *getterError) Error() string { return e.err.Error() }

// Unwrap returns what the getter returned.
func (e *getterError) Unwrap() error { return e.err }

// Own implements protocol.LocalError.
func (*getterError) Local(protocol.LocalMarker) {}

// A getterPanic is what a panic of a group's getter became.
type getterPanic struct {
	group string
	was   peercache.PanicError
}

// Error returns the group and what the getter panicked with.
func (e *getterPanic) Error() string {
	return fmt.Sprintf("groupcache: group %q: the getter panicked: %v", e.group, e.was.Value)
}

// Unwrap returns a [*peercache.PanicError].
func (e *getterPanic) Unwrap() error { return &e.was }

// An unkept is a value of another process that is handed to the callers in this
// one and kept nowhere.
type unkept struct{ value string }

// Error implements error.
func (e *unkept) Error() string {
	return fmt.Sprintf("groupcache: a value of %d bytes that another process keeps", len(e.value))
}

// Own implements protocol.LocalError.
func (*unkept) Local(protocol.LocalMarker) {}

// ownCall marks contexts of calls that were made in this process.
type ownCall struct{}

// asOwn marks a context, where the mark is looked for.
func (h *home) asOwn(ctx context.Context) context.Context {
	if h.host.pool == nil || h.host.pool.Context == nil {
		return ctx
	}
	return context.WithValue(ctx, ownCall{}, true)
}

// load is the loader of the group's cache.
func (h *home) load(ctx context.Context, key string) (string, error) {
	switch {
	case h.host.pool == nil:
		if value, ok := h.loadFromPicked(ctx, key); ok {
			return h.keepSome(value)
		}
	case h.host.client:
		if value, ok := h.host.pool.askOld(ctx, h.group, key); ok {
			return "", &unkept{value}
		}
	}
	if p := h.host.pool; p != nil && p.Context != nil && ctx.Value(ownCall{}) == nil {
		ctx = p.contextFor(ctx, h.group.name, key)
	}
	return h.group.callGetter(ctx, key)
}

// callGetter runs the getter. A panic is an error, which has its stack: who called
// for the value may be in another process.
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

// loadFromPicked asks the peer that the program's own PeerPicker names.
func (h *home) loadFromPicked(ctx context.Context, key string) (value string, ok bool) {
	peer, ok := h.group.peers().PickPeer(key)
	if !ok {
		return "", false
	}
	return h.group.askPeer(ctx, peer, key)
}

// askPeer asks one peer and counts it.
func (g *Group) askPeer(ctx context.Context, peer ProtoGetter, key string) (value string, ok bool) {
	g.noteAsking(key, 1)
	defer g.noteAsking(key, -1)
	var out pb.GetResponse
	if err := peer.Get(ctx, &pb.GetRequest{Group: &g.name, Key: &key}, &out); err != nil {
		g.Stats.PeerErrors.Add(1)
		return "", false
	}
	g.Stats.PeerLoads.Add(1)
	g.Stats.LoadsDeduped.Add(1)
	return string(out.Value), true
}

// noteAsking counts the peers that are asked for a key.
func (g *Group) noteAsking(key string, more int) {
	g.askingMu.Lock()
	defer g.askingMu.Unlock()
	if g.asking == nil {
		g.asking = make(map[string]int)
	}
	if g.asking[key] += more; g.asking[key] == 0 {
		delete(g.asking, key)
	}
}

// getForOld is Get for a process that asks by the original's protocol. It does not
// wait for a peer that is asked by the same protocol: that may be the one that
// waits here, where processes name each other in a circle.
func (g *Group) getForOld(ctx context.Context, key string, dest Sink) error {
	g.askingMu.Lock()
	circle := g.asking[key] > 0
	g.askingMu.Unlock()
	h := g.home.Load()
	if !circle || h == nil {
		return g.Get(ctx, key, dest)
	}
	g.Stats.Gets.Add(1)
	g.Stats.Loads.Add(1)
	value, err := h.loadAlone(ctx, key)
	if err != nil {
		return err
	}
	return dest.SetString(value)
}

// keepSome lets one in ten values of others be kept here, as the original does.
func (h *home) keepSome(value string) (string, error) {
	if rand.N(keepOneIn) == 0 {
		return value, nil
	}
	return "", &unkept{value}
}

// afterFailure is what a Get returns when the cluster gave no value. What failed
// in another process is tried here, as the original does: callers get the
// getter's own errors, values that are too large to travel, and a value where only
// the other process cannot load it.
func (h *home) afterFailure(ctx context.Context, key string, err error) (string, error) {
	var load *peercache.LoadError
	if !errors.As(err, &load) {
		if errors.Is(err, peercache.ErrTooLarge) { // the key, or the value for what travels between processes
			return h.loadAlone(ctx, key)
		}
		return "", err
	}
	var value *unkept
	if errors.As(load.Err, &value) {
		return value.value, nil
	}
	var own *getterError
	if errors.As(load.Err, &own) {
		return "", own.err
	}
	for _, known := range h.group.opts.Errors {
		if errors.Is(err, known) {
			return "", err
		}
	}
	if errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
		return "", err
	}
	return h.loadAlone(ctx, key)
}

// loadAlone runs the getter for callers of this process. They wait no longer than it
// may take, even if it does not heed its context.
func (h *home) loadAlone(ctx context.Context, key string) (string, error) {
	limit := h.options().LoadTimeout
	enough := time.NewTimer(limit)
	defer enough.Stop()
	outcome := h.group.alone.DoChan(key, func() (any, error) {
		bound, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
		defer cancel()
		value, err := h.group.callGetter(bound, key)
		if p := new(peercache.PanicError); errors.As(err, &p) { // the node does not see it
			h.host.log.Error("panic in a getter", "cache", h.group.name, "panic", fmt.Sprint(p.Value), "stack", string(p.Stack))
		}
		return value, err
	})
	select {
	case o := <-outcome:
		var own *getterError
		if errors.As(o.Err, &own) {
			return "", own.err
		}
		return o.Val.(string), nil
	case <-enough.C:
		return "", fmt.Errorf("groupcache: group %q: the getter did not return within %v: %w", h.group.name, limit, context.DeadlineExceeded)
	case <-ctx.Done():
		return "", ctx.Err()
	}
}
