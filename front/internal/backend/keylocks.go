package backend

import (
	"context"
	"sync"
)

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
		l.refs--
		if l.refs == 0 {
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
