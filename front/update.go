package front

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// A keyState is the result of looking up a key in the cache: the item, if there
// is one, and its metadata.
type keyState struct {
	Item
	found     bool
	casUnique uint64
	version   peercache.Version
	expires   time.Time // zero if the item never expires
}

// newKeyState converts the result of Cache.LookupEntry to a keyState.
func newKeyState(e peercache.Entry[Item], ok bool) keyState {
	h := keyState{Item: e.Value, found: ok, version: e.Version, expires: e.Expires}
	if ok {
		h.casUnique = casUniqueOf(&h.Item, e.Version)
	}
	return h
}

// remainingTTL returns the time until the item expires, or 0 if it never
// expires.
func (h *keyState) remainingTTL() time.Duration {
	if h.expires.IsZero() {
		return 0
	}
	return max(time.Until(h.expires), 1)
}

// A lifetime specifies when an item expires. The zero value means that the item
// never expires.
type lifetime struct {
	ttl      time.Duration // time to live, or 0 for no expiry
	expired  bool          // whether the expiry time is already past
	deadline time.Time     // absolute expiry time, if the client gave one
}

// remaining returns the TTL to use for a write that starts now, or 0 for no
// expiry. If the client gave an absolute expiry time, the TTL is recomputed so
// that time spent on the request does not postpone the expiry.
func (l *lifetime) remaining() time.Duration {
	if l.deadline.IsZero() {
		return l.ttl
	}
	return max(time.Until(l.deadline), 1)
}

// A mutation is the change that Server.update applies to a key. The zero value
// leaves the key unchanged.
type mutation struct {
	kind mutationKind
	item Item
	life lifetime // expiry of the new item, for mutSet
}

type mutationKind int

const (
	mutNone       mutationKind = iota // leave the key unchanged
	mutSet                            // replace the item and its TTL
	mutSetKeepTTL                     // replace the item but keep its TTL
	mutDelete                         // delete the key
)

// update performs a read-modify-write of key that is atomic across the cluster.
// It reads the key, calls the decide function to choose a mutation, and applies
// the mutation with compare-and-swap. On a version conflict it retries with
// randomized backoff, so decide may be called several times.
//
// update returns the state that was passed to the last call of decide, and the
// CAS unique of the item that was written.
func (s *Server) update(
	ctx context.Context, key string, decide func(h *keyState) mutation,
) (last keyState, unique uint64, err error) {
	unlock, err := s.state.locks.lock(ctx, key)
	if err != nil {
		return keyState{}, 0, err
	}
	defer unlock()
	for attempt := 0; ; attempt++ {
		e, ok, err := s.Cache.LookupEntry(ctx, key)
		if err != nil {
			return keyState{}, 0, err
		}
		h := newKeyState(e, ok)
		v := decide(&h)
		var newVersion peercache.Version
		options := []peercache.SetOption{
			peercache.IfVersion(h.version),
			peercache.ReportVersion(&newVersion),
			peercache.WithTTL(v.life.remaining()),
			e.KeepTags(),
		}
		switch {
		case v.kind == mutNone:
			return h, 0, nil
		case v.kind == mutDelete || v.kind == mutSet && v.life.expired:
			// Delete even if no item was found, because the key may have a stale
			// fallback.
			err = s.Cache.DeleteVersion(ctx, key, h.version)
		case v.kind == mutSetKeepTTL:
			options[2] = peercache.KeepTTL()
			fallthrough
		default:
			err = s.Cache.Set(ctx, key, v.item, options...)
		}
		if !errors.Is(err, peercache.ErrConflict) {
			s.state.accesses.forget(key)
			return h, casUniqueOf(&v.item, newVersion), ignorePartialWrite(err)
		}
		if ctx.Err() != nil {
			return h, 0, ctx.Err()
		}
		backoff := time.NewTimer(rand.N(time.Millisecond << min(attempt, 5)))
		select {
		case <-backoff.C:
		case <-ctx.Done():
		}
		backoff.Stop()
	}
}

// ignorePartialWrite returns nil if err is ErrPartialWrite, and err otherwise.
// A partial write counts as a success because the value is already readable and
// the remaining replicas receive it in the background.
//
// For a multi-key write, the result is nil if every per-key error is a partial
// write. Otherwise it is one of the other per-key errors.
func ignorePartialWrite(err error) error {
	var keysErr *peercache.KeysError
	if errors.As(err, &keysErr) {
		for _, keyErr := range keysErr.Errs {
			if ignorePartialWrite(keyErr) != nil {
				return keyErr
			}
		}
		return nil
	}
	if errors.Is(err, peercache.ErrPartialWrite) {
		return nil
	}
	return err
}

// set writes an item without reading the key first. If the given lifetime has
// already ended, the key is deleted instead.
func (s *Server) set(
	ctx context.Context, key string, it Item, life lifetime, options ...peercache.SetOption,
) error {
	defer s.state.accesses.forget(key)
	if life.expired {
		return ignorePartialWrite(s.Cache.Delete(ctx, key))
	}
	return ignorePartialWrite(s.Cache.Set(ctx, key, it, append(options, peercache.WithTTL(life.remaining()))...))
}

// remove deletes keys and returns the number of keys that had a value.
func (s *Server) remove(ctx context.Context, keys []string) (deleted int, err error) {
	found, err := s.Cache.LookupMany(ctx, keys)
	if err != nil {
		return 0, err
	}
	// Also delete the keys that were not found. A load may be in flight for
	// such a key and would otherwise store a value after the deletion.
	if err := ignorePartialWrite(s.Cache.Delete(ctx, keys...)); err != nil {
		return 0, err
	}
	return len(found), nil
}

// get returns the item for key without its version or expiry time, and records
// the access. It loads a missing key if ReadThrough is set. The caller must not
// modify the item's value.
func (s *Server) get(ctx context.Context, key string) (it Item, ok bool, err error) {
	if s.ReadThrough {
		it, err = s.Cache.Get(ctx, key)
		if errors.Is(err, peercache.ErrNotFound) {
			return Item{}, false, nil
		}
		ok = err == nil
	} else {
		it, ok, err = s.Cache.Lookup(ctx, key)
	}
	if ok {
		s.state.accesses.record(key, s.state.now.Load())
	}
	return it, ok, err
}

// loadEntry is like get, but returns the item with its version and expiry time.
// If the item is not cached as a fresh value, as for a stale fallback, it has the
// zero version and expires at once.
func (s *Server) loadEntry(ctx context.Context, key string) (e peercache.Entry[Item], ok bool, err error) {
	it, ok, err := s.get(ctx, key)
	if !ok {
		return e, false, err
	}
	if e, ok, err = s.Cache.LookupEntry(ctx, key); !ok {
		e.Value, e.Expires = it, time.Now()
	}
	return e, err == nil, err
}

// getMany is like get, but reads several keys with one request per owner.
func (s *Server) getMany(ctx context.Context, keys []string) (items map[string]Item, err error) {
	if s.ReadThrough {
		items, err = s.Cache.GetMany(ctx, keys)
	} else {
		items, err = s.Cache.LookupMany(ctx, keys)
	}
	for key := range items {
		s.state.accesses.record(key, s.state.now.Load())
	}
	return items, err
}

// keyLocks is a set of per-key locks. The locks serialize this server's updates
// to each key, which prevents compare-and-swap conflicts between its
// connections.
type keyLocks struct {
	mu    sync.Mutex
	byKey map[string]*keyLock // guarded by mu
}

// A keyLock is the lock for one key. Sending on the token channel acquires the
// lock, and receiving from the channel releases it.
type keyLock struct {
	token chan struct{}
	refs  int // number of holders and waiters; guarded by keyLocks.mu
}

// lock acquires the lock for key and returns a function that releases it. It
// returns ctx.Err() if ctx is done first.
func (t *keyLocks) lock(ctx context.Context, key string) (unlock func(), err error) {
	t.mu.Lock()
	l := t.byKey[key]
	if l == nil {
		l = &keyLock{token: make(chan struct{}, 1)}
		if t.byKey == nil {
			t.byKey = make(map[string]*keyLock)
		}
		t.byKey[key] = l
	}
	l.refs++
	t.mu.Unlock()
	unref := func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if l.refs--; l.refs == 0 {
			delete(t.byKey, key)
		}
	}
	select {
	case l.token <- struct{}{}:
		return func() {
			<-l.token
			unref()
		}, nil
	case <-ctx.Done():
		unref()
		return nil, ctx.Err()
	}
}
