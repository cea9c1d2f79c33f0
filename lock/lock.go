// Package lock provides distributed locks with fencing tokens. It uses only the public
// API of a [peercache.Linearizable] cache, so every member needs
// [peercache.Config].Consensus. Set consensus.Options.MinMembers to a majority of
// the cluster. Otherwise a partition at startup can produce two consensus groups
// that both grant the same lock.
//
//	locks, err := lock.New(node, "jobs", 10*time.Second)
//	...
//	lease, err := locks.Lock(ctx, "invoices")
//	if err != nil {
//		return err
//	}
//	defer lease.Unlock(ctx)
//	return sendInvoices(lease.Context(), lease.Token())
//
// A lock is a lease (Gray and Cheriton, SOSP 1989) that renews itself. If it cannot be
// renewed, its context ends before another process can get the lock. A lock that is
// held for as long as the process runs elects a leader; see the example.
//
// To run a scheduled job in only one process, use [Locker.Once] instead of a lock.
//
// # Cluster size
//
// Run at least three members. Locks need a majority of the voters (see
// [peercache.ConsensusStats]), so two voters cannot survive the loss of one. If one of
// them crashes, every lock lease ends, and no lock is granted until that member restarts
// at the same address or an operator calls [peercache.Node.ResetConsensus].
//
// # Fencing tokens
//
// Two holders can overlap in these cases:
//
//   - The holder is paused for longer than its lease, and acts before it notices. The same
//     applies to a request that is delayed on its way to a database.
//   - The lock's data is lost, because most of the voters have died or were replaced
//     while they had no quorum. The holder notices this at its next renewal.
//
// The later holder has the greater [Lease.Token] even then. If an overlap would do
// damage, send the token with every write, and make the receiver reject a token that is
// lower than the highest token that it has seen (Burrows, "The Chubby lock service",
// OSDI 2006).
package lock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

var (
	// ErrHeld is returned by TryLock if the lock is held or other callers are waiting.
	ErrHeld = errors.New("lock: held by another caller")
	// ErrLost is the cause of a lease's context if the lease ends without Unlock.
	ErrLost = errors.New("lock: lease lost")
)

const (
	// A lease ends earlier than its entry, by margin and by 1/driftDivisor of the TTL.
	// The margin gives the holder time to stop, and the fraction covers a drift of
	// 2% per clock.
	margin       = 500 * time.Millisecond
	driftDivisor = 20
	// minPoll and maxPoll bound the delay between two checks of a held lock. A process that
	// waits to become a leader checks at the slowest rate for as long as it runs.
	minPoll = time.Millisecond
	maxPoll = 250 * time.Millisecond
	// retryDelay is the delay before a request is repeated if the cluster was unavailable.
	retryDelay = 50 * time.Millisecond
)

// A Locker grants the locks of one name space. All Lockers with the same name in a cluster
// share their locks. A Locker is safe for concurrent use. Locks are not reentrant.
type Locker struct {
	// cache maps holderKey to the ID of the holder, queueKey to the waiters, and
	// claimKey to the ID of the call of Once that has won.
	cache *peercache.Cache[string]
	ttl   time.Duration
	// consensusLease is the duration of the consensus lease, which determines the
	// length of a failover.
	consensusLease time.Duration

	ctx    context.Context // canceled by Close, with mu held
	cancel context.CancelFunc
	holds  sync.WaitGroup // counts the calls and leases that may still use the cache

	mu    sync.Mutex
	gates map[string]*gate
	// removals holds a channel for each key whose queue still has tickets of Lock calls
	// that have returned. The channel is closed when the background attempts to remove
	// these tickets have ended.
	removals map[string]chan struct{}
}

func holderKey(key string) string { return "holder/" + key }
func queueKey(key string) string  { return "queue/" + key }
func claimKey(key string) string  { return "claim/" + key }

// New returns a Locker that keeps its locks in a new Linearizable cache with the given
// name. ttl is how long a lock stays held after its holder has died. It does not limit
// how long a live process may hold a lock. Ten seconds suits most programs.
//
// New fails if n has no Config.Consensus, if n already has a cache with this name, or if
// ttl is too short for a lock lease to survive a failover. With the default
// consensus.Options.Lease, the minimum is 3 seconds.
func New(n *peercache.Node, name string, ttl time.Duration) (*Locker, error) {
	options := peercache.Options[string]{Consistency: peercache.Linearizable, TTL: max(ttl, 0)}
	cache, err := peercache.New(n, name, options)
	if err != nil {
		return nil, fmt.Errorf("lock: %w", err)
	}
	l := &Locker{cache: cache, ttl: ttl, consensusLease: n.ConsensusStats().Lease, gates: make(map[string]*gate)}
	if least := l.minTTL(); ttl < least {
		cache.Close()
		return nil, fmt.Errorf("lock: ttl %v is too short to survive a failover; "+
			"set it to at least %v, or lower consensus.Options.Lease (%v)", ttl, least, l.consensusLease)
	}
	l.removals = make(map[string]chan struct{})
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l, nil
}

// validity returns how long a lock lease lasts after the start of a successful
// write.
func (l *Locker) validity() time.Duration { return l.ttl - l.ttl/driftDivisor - margin }

// failover returns how long writes may stall when the leader dies.
func (l *Locker) failover() time.Duration { return 2 * l.consensusLease }

// minTTL returns the shortest TTL that leaves time for a renewal before a failover.
func (l *Locker) minTTL() time.Duration { return l.failover() + l.consensusLease/2 + margin }

// Lock waits until it has acquired the lock for key. ctx covers only the wait: the lease
// continues after ctx has ended. The caller must call [Lease.Unlock].
//
// Processes get the lock in turn, and the callers in one process in order of arrival, so
// no caller starves. A waiter polls, so after a long wait it may get the lock up to 250 ms
// after its release. Lock keeps waiting while the cluster is unavailable. It returns an
// error that wraps the context's error, [peercache.ErrClosed], or a permanent error of the
// cache such as [peercache.ErrFull].
func (l *Locker) Lock(ctx context.Context, key string) (*Lease, error) {
	return l.acquire(ctx, key, l.wait)
}

// TryLock is like Lock, but returns [ErrHeld] instead of waiting for other callers, and
// [peercache.ErrUnavailable] instead of waiting for the cluster. A caller in
// another process counts as waiting until it has left the queue, a few round
// trips after its Lock has returned.
//
// TryLock does not make a scheduled job run once: after a short job, the lock is
// free again before the slower processes ask for it. Use [Locker.Once] for that.
func (l *Locker) TryLock(ctx context.Context, key string) (*Lease, error) {
	return l.acquire(ctx, key, func(ctx context.Context, lease *Lease) error {
		l.awaitRemovals(ctx, lease.key)
		err := l.try(ctx, lease)
		if errors.Is(err, peercache.ErrUnavailable) && lease.mayHold {
			return lease.take(ctx) // The write may have succeeded.
		}
		return err
	})
}

// addHold adds a call to l.holds, or returns an error if l is closed.
func (l *Locker) addHold() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil {
		return fmt.Errorf("lock: %w", peercache.ErrClosed)
	}
	l.holds.Add(1)
	return nil
}

// acquire creates a lease, and gets the lock for it with the given function.
func (l *Locker) acquire(ctx context.Context, key string, get func(context.Context, *Lease) error) (*Lease, error) {
	if err := l.addHold(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()
	lease := &Lease{locker: l, key: strings.Clone(key), id: rand.Text(), released: make(chan struct{})}
	lease.unlocked, lease.markUnlocked = context.WithCancel(context.Background())
	lease.ctx, lease.cancel = context.WithCancelCause(context.Background())
	err := get(ctx, lease)
	if l.ctx.Err() != nil {
		err = peercache.ErrClosed
	}
	if err != nil {
		lease.cancel(err)
	}
	lease.token = lease.version
	go func() {
		defer l.holds.Done()
		lease.hold()
	}()
	switch {
	case errors.Is(err, ErrHeld):
		return nil, ErrHeld
	case err != nil:
		return nil, fmt.Errorf("lock: %w", err)
	}
	return lease, nil
}

// try acquires a lock that is free and has no waiters.
func (l *Locker) try(ctx context.Context, lease *Lease) error {
	if queue, _, err := l.cache.LookupEntry(ctx, queueKey(lease.key)); err != nil || queue.Value != "" {
		return cmp.Or(err, ErrHeld)
	}
	return lease.take(ctx)
}

// Close ends all leases of l with the cause [ErrLost], releases their locks, and closes
// the cache. Waiting and later calls return [peercache.ErrClosed]. Close the Locker before
// its node, or the locks stay held until their ttl has passed. The claims of
// [Locker.Once] stay in the cluster.
//
// Close gives each holder half a second to stop and call [Lease.Unlock]. It blocks for a
// few seconds if the cluster is unavailable. It returns nil, and may be called more than
// once.
func (l *Locker) Close() error {
	l.mu.Lock()
	l.cancel()
	l.mu.Unlock()
	l.holds.Wait()
	return l.cache.Close()
}

// sleep waits until d has passed or ctx has ended, and returns the error of ctx.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}
