package lock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// errUnlocked is the cause of a lease's context after Unlock.
var errUnlocked = fmt.Errorf("lock: unlocked: %w", context.Canceled)

// A Lease represents a held lock. It renews itself until it is
// unlocked or lost. It is safe for concurrent use.
type Lease struct {
	locker *Locker
	key    string
	id     string // random value of the holder's entry
	token  peercache.Version

	ctx    context.Context
	cancel context.CancelCauseFunc

	// unlocked ends when Unlock is called, even if the lease has been lost.
	unlocked     context.Context
	markUnlocked context.CancelFunc

	released   chan struct{} // closed when releaseErr is set
	releaseErr error
	dequeuing  sync.WaitGroup // tracks the removal of the ticket from the queue

	// The remaining fields belong to the acquiring call, and then to hold.
	version   peercache.Version // last known version of the entry with this ID
	writtenAt time.Time         // start of the last acknowledged write
	mayHold   bool              // whether a write of the entry may have taken effect
}

// Context returns a context that ends before another caller can get the lock; see the
// package documentation for the exceptions. [context.Cause] returns [ErrLost] unless the
// lease was ended by Unlock. Apart from these exceptions, the holder of a lost lease has
// at least half a second to stop, and should then call Unlock. The context has no values
// and no deadline.
func (l *Lease) Context() context.Context { return l.ctx }

// Token returns the fencing token, which is constant for this lease and greater than the
// tokens of all earlier leases of the key. Tokens sort like their String results.
func (l *Lease) Token() peercache.Version { return l.token }

// Unlock ends the lease's context and releases the lock. It never releases the lock of
// another holder. It returns [ErrLost] if the lease had been lost, in which case other
// callers may have held the lock since. Further calls return the same result.
//
// If ctx ends first, Unlock returns its error, and the release continues in the
// background. ctx may be the lease's own context. If the cluster stays unavailable, the
// lock becomes free when its ttl has passed.
func (l *Lease) Unlock(ctx context.Context) error {
	l.cancel(errUnlocked)
	l.markUnlocked()
	if errors.Is(context.Cause(l.ctx), ErrLost) {
		return ErrLost
	}
	if errors.Is(context.Cause(ctx), errUnlocked) {
		ctx = context.WithoutCancel(ctx)
	}
	select {
	case <-l.released:
		return l.releaseErr
	case <-ctx.Done():
		return ctx.Err()
	}
}

// take acquires the lock if it is free, or if an earlier attempt has acquired it without
// an acknowledgement. Otherwise it returns ErrHeld.
func (l *Lease) take(ctx context.Context) error {
	for {
		e, held, err := l.locker.cache.LookupEntry(ctx, holderKey(l.key))
		if err != nil || (held && e.Value != l.id) {
			return cmp.Or(err, ErrHeld)
		}
		l.version = e.Version
		err = l.write(ctx)
		// Write again if a failover has used up much of the lock lease.
		acquired := err == nil && time.Since(l.writtenAt) < l.locker.validity()/2
		failed := err != nil && !errors.Is(err, peercache.ErrConflict)
		if acquired || failed {
			return err
		}
	}
}

// write stores the holder's entry with a new TTL, if its version is still l.version.
func (l *Lease) write(ctx context.Context) error {
	start := time.Now()
	err := l.locker.cache.Set(ctx, holderKey(l.key), l.id,
		peercache.IfVersion(l.version), peercache.ReportVersion(&l.version))
	l.mayHold = l.mayHold || !errors.Is(err, peercache.ErrConflict)
	if err == nil {
		l.writtenAt = start
	}
	return err
}

// hold renews the lease until it ends, and then releases the lock.
func (l *Lease) hold() {
	defer close(l.released)
	defer l.dequeuing.Wait()
	lose := func() { l.cancel(ErrLost) }
	defer context.AfterFunc(l.locker.ctx, lose)()
	validity := l.locker.validity()
	expiry := time.AfterFunc(validity-time.Since(l.writtenAt), lose)
	defer expiry.Stop()
	for sleep(l.ctx, (validity-l.locker.failover())/3-time.Since(l.writtenAt)) == nil {
		if _, err := l.retry(l.ctx, l.write); err != nil {
			lose()
		}
		expiry.Reset(validity - time.Since(l.writtenAt))
	}
	if errors.Is(context.Cause(l.ctx), ErrLost) {
		l.awaitHolder()
	}
	if l.mayHold {
		l.releaseErr = l.release()
	}
}

// awaitHolder gives the holder of a lost lease time to stop before the lock is released. It
// waits until Unlock is called, for at most margin + ttl/driftDivisor. If the Locker is
// closed, it waits at most margin, because ttl/driftDivisor can be minutes.
func (l *Lease) awaitHolder() {
	if sleep(l.unlocked, margin) != nil {
		return
	}
	select {
	case <-time.After(l.locker.ttl / driftDivisor):
	case <-l.unlocked.Done():
	case <-l.locker.ctx.Done():
	}
}

// release deletes the holder's entry if it has the ID of l. Like any write, the deletion
// also cancels this node's earlier writes of the key whose outcome is unknown.
func (l *Lease) release() error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*l.locker.failover())
	defer cancel()
	inDoubt, err := l.retry(ctx, func(ctx context.Context) error {
		return l.locker.cache.DeleteVersion(ctx, holderKey(l.key), l.version)
	})
	if inDoubt && errors.Is(err, ErrLost) {
		return nil // An earlier attempt has probably deleted the entry.
	}
	return err
}

// retry repeats a write that is conditional on l.version until it succeeds. It returns
// ErrLost if the entry no longer has the ID of l. inDoubt reports whether the outcome of
// an attempt was unknown.
func (l *Lease) retry(ctx context.Context, write func(context.Context) error) (inDoubt bool, err error) {
	for {
		if err = write(ctx); errors.Is(err, peercache.ErrConflict) {
			// A write with an unknown outcome may have changed the version.
			var e peercache.Entry[string]
			e, _, err = l.locker.cache.LookupEntry(ctx, holderKey(l.key))
			if e.Value == l.id {
				l.version = e.Version
				continue
			}
			err = cmp.Or(err, ErrLost)
		}
		if !errors.Is(err, peercache.ErrUnavailable) || sleep(ctx, retryDelay) != nil {
			return inDoubt, err
		}
		inDoubt = true
	}
}
