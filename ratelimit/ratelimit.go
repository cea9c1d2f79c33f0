// Package ratelimit limits the rate of calls per key, across all processes of a cluster.
// It uses only the public API of a [peercache.Available] cache.
//
//	limiter, err := ratelimit.New(node, "logins", 10, time.Minute)
//	...
//	result, err := limiter.Allow(ctx, userID)
//	if err != nil {
//		return err
//	}
//	if !result.Allowed {
//		return fmt.Errorf("too many logins; try again in %v", result.RetryAfter)
//	}
//
// # Windows
//
// The limiter is a fixed-window counter. A key's window starts with the first call for that
// key, and the first call after its end starts the next window. While the membership is
// stable and the counter answers in time, all processes together admit the first limit calls
// of each window. Denied calls do not extend the window.
//
// A call belongs to the window in which it reaches the counter, which takes several network
// round trips. Choose a window of at least 100 round trips. With a much shorter window, calls
// arrive in groups, and may be denied although their rate is below the limit.
//
// # Local decisions
//
// A failed member must not fail or stall the calls that the limiter protects. If the members
// that store a key's counter do not answer within 250 ms, the process decides by itself. Calls
// for keys whose counters are on other members do not wait.
//
// The process then admits its share of the limit, which is the limit divided by the number of
// members, but at least 1. It counts these calls in separate windows. It admits no call if it
// has already seen the shared counter deny a call of the current window.
//
// A process also decides by itself if its wall clock is more than a minute behind, and for a
// busy key if a round trip between members takes 30 ms or more.
//
// # Over-admission
//
// The limiter can admit more than limit calls in a period of one window:
//
//   - A period that spans two windows can have up to twice the limit.
//   - Local decisions add up to one share per process and window to the calls that the shared
//     counter has admitted. For a fixed set of members, that is at most limit extra calls, or
//     one call each if there are more members than that. Each node with
//     [peercache.Config].Client set adds a share. So does each restart, and the shares grow
//     when members leave.
//   - During a network partition, each side admits up to the whole limit.
//   - A deploy or a crash can lose a few counts.
//   - A counter starts again if it is evicted, or if all members that store it die.
//
// For a quota that must never be exceeded, use [peercache.Increment] in a
// [peercache.Linearizable] cache.
package ratelimit

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/lru"
)

const (
	// maxWait is how long a call waits for the shared counter.
	maxWait = 250 * time.Millisecond
	// minWindow is the resolution of expiry times in a cache.
	minWindow = time.Millisecond
	// The shared counters may use 1/memoryDivisor of a node's memory, so that a flood of
	// keys cannot evict all entries of the other caches.
	memoryDivisor = 4
	// hashedKeyBytes is the length from which a key is replaced with its hash. Long keys
	// could otherwise evict the counters of many other keys.
	hashedKeyBytes = 2 * sha256.Size
	// maxLocalBytes limits the memory of the counters in this process.
	maxLocalBytes = 2 << 20
)

// A Result is the decision about one call.
type Result struct {
	// Allowed reports whether the call may proceed.
	Allowed bool
	// Remaining is the number of further calls that the key's window admits. If Local is
	// set, it is the rest of this process's share.
	Remaining int
	// RetryAfter is the time until the key's window ends. It is positive if the call was
	// denied, and zero if the call was allowed.
	RetryAfter time.Duration
	// Local reports whether this process has decided by itself, because the shared counter
	// was slow or unavailable.
	Local bool
}

// A Limiter admits a number of calls per window and key. All Limiters with the same name in
// a cluster share their counters. Create a Limiter with [New]. It is safe for concurrent use.
type Limiter struct {
	limit   int64
	window  time.Duration
	shared  *peercache.Cache[int64] // maps a key to the number of calls in its window
	created time.Time               // origin of the times in local

	mu    sync.Mutex
	local *lru.Store // maps a key to its localCounter
}

// A localCounter counts the calls for one key that this process decides by itself.
type localCounter struct {
	count int64
	start time.Duration // start of the window, relative to Limiter.created
}

// New returns a Limiter that admits limit calls per window and key. It keeps its counters in
// a new cache with the given name. All processes should pass the same limit and window; each
// process applies its own limit to the shared count.
//
// On each member, the counters use at most a quarter of the node's [peercache.Config].MaxBytes
// at the time of the call. A counter takes 60 to 130 bytes, because long keys are hashed. The
// counters for local decisions use at most another 2 MiB. Beyond these sizes, counters are
// evicted.
//
// New fails if node is nil, if limit is less than 1, if window is less than a millisecond, or
// if [peercache.New] fails, for example because node already has a cache with this name.
func New(node *peercache.Node, name string, limit int, window time.Duration) (*Limiter, error) {
	switch {
	case node == nil:
		return nil, errors.New("ratelimit: node is nil")
	case limit < 1:
		return nil, fmt.Errorf("ratelimit: limit %d is less than 1", limit)
	case window < minWindow:
		return nil, fmt.Errorf("ratelimit: window %v is less than %v", window, minWindow)
	}
	shared, err := peercache.New(node, name, peercache.Options[int64]{MaxBytes: node.Stats().MaxBytes / memoryDivisor})
	if err != nil {
		return nil, fmt.Errorf("ratelimit: %w", err)
	}
	return &Limiter{
		limit:   int64(limit),
		window:  window,
		shared:  shared,
		created: time.Now(),
		local:   lru.New(lru.Options{MaxBytes: maxLocalBytes}),
	}, nil
}

// Allow counts a call for key, and reports whether the call may proceed. A key may contain any
// bytes and be up to 64 KiB long.
//
// Allow waits for the shared counter for at most 250 ms, or for half of the time until the
// deadline of ctx if that is shorter. It then decides in this process, and sets [Result].Local.
// The shared counter may still count such a call.
//
// A denied call and an unreachable member are not errors. Allow returns the zero Result and an
// error that wraps the context's error if ctx ends first, [peercache.ErrTooLarge] if key is too
// long, and [peercache.ErrClosed] if the Limiter or its node is closed. It also fails if other
// code uses the Limiter's cache with another type or consistency model.
func (l *Limiter) Allow(ctx context.Context, key string) (Result, error) {
	if len(key) > lru.MaxKeyBytes {
		return Result{}, fmt.Errorf("ratelimit: %w: key is %d bytes, limit is %d",
			peercache.ErrTooLarge, len(key), lru.MaxKeyBytes)
	}
	if len(key) >= hashedKeyBytes {
		hash := sha256.Sum256([]byte(key))
		key = hex.EncodeToString(hash[:])
	}
	wait := maxWait
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline)/2)
	}
	waitCtx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	counter, err := peercache.Increment(waitCtx, l.shared, key, 1, l.window)
	switch {
	case err == nil || errors.Is(err, peercache.ErrPartialWrite): // The primary has counted the call.
		result := decide(counter.Value, l.limit, time.Until(counter.Expires))
		if !result.Allowed {
			l.exhaustLocally(key, result.RetryAfter)
		}
		return result, nil
	case ctx.Err() != nil:
		return Result{}, fmt.Errorf("ratelimit: %w", ctx.Err())
	case isTemporary(err):
		return l.allowLocally(key), nil
	}
	return Result{}, fmt.Errorf("ratelimit: %w", err)
}

// isTemporary reports whether err comes from the state of the cluster, and not from the call.
func isTemporary(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, peercache.ErrUnavailable) ||
		errors.Is(err, peercache.ErrFull)
}

// allowLocally counts a call in this process, and compares the count with the process's share.
func (l *Limiter) allowLocally(key string) Result {
	members := max(len(l.shared.Node().Members()), 1)
	share := max(l.limit/int64(members), 1)

	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Since(l.created)
	counter, ok := l.loadLocked(key)
	if !ok || now-counter.start >= l.window {
		counter = localCounter{start: now}
	}
	result := decide(counter.count+1, share, l.window-(now-counter.start))
	result.Local = true
	if result.Allowed {
		counter.count++
		l.storeLocked(key, counter)
	}
	return result
}

// exhaustLocally makes allowLocally deny the calls for key during the given time.
func (l *Limiter) exhaustLocally(key string, left time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.storeLocked(key, localCounter{count: l.limit, start: time.Since(l.created) - (l.window - left)})
}

func (l *Limiter) loadLocked(key string) (counter localCounter, ok bool) {
	data, ok := l.local.Get(key)
	if ok {
		counter.count = int64(binary.LittleEndian.Uint64(data))
		counter.start = time.Duration(binary.LittleEndian.Uint64(data[8:]))
	}
	return counter, ok
}

func (l *Limiter) storeLocked(key string, counter localCounter) {
	var data [16]byte
	binary.LittleEndian.PutUint64(data[:], uint64(counter.count))
	binary.LittleEndian.PutUint64(data[8:], uint64(counter.start))
	_ = l.local.SetTTL(key, data[:], l.window) // The key is short, so this fails only after Close.
}

// decide returns the result for the count'th call of a window that ends after left.
func decide(count, limit int64, left time.Duration) Result {
	if count > limit {
		// The window may have ended while the reply was in transit.
		return Result{RetryAfter: max(left, minWindow)}
	}
	return Result{Allowed: true, Remaining: int(limit - count)}
}

// Close closes the Limiter's cache on this node, so that [New] can use the name again. The
// shared counters stay in the cluster. Later calls of Allow return [peercache.ErrClosed]. Close
// returns nil, and may be called more than once. Stopping the node makes Close unnecessary.
func (l *Limiter) Close() error {
	err := l.shared.Close()
	l.local.Close()
	return err
}
