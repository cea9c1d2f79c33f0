package lock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache"
)

// maxKeep keeps the TTL of a claim from overflowing.
const maxKeep = 100 * 365 * 24 * time.Hour

// errTooSlow is the result of a call of Once that has used up its time.
var errTooSlow = fmt.Errorf("%w: the claim was not confirmed in time", peercache.ErrUnavailable)

// Once claims key for the duration keep, and reports whether it has succeeded.
// For that long, measured from the start of the successful call, no other call
// in the cluster succeeds. A claim is never released, so a second call reports
// false even in the same process. Claims and locks with the same key are
// independent.
//
// Use Once to run a scheduled job in one process. The key must name the
// scheduled tick, and not only the job or the time of the call:
//
//	tick := time.Now().Truncate(time.Hour) // The job runs on the hour.
//	first, err := locks.Once(ctx, "report/"+tick.UTC().Format(time.RFC3339), 24*time.Hour)
//	if err != nil || !first {
//		return err
//	}
//	return writeReport(ctx, tick)
//
// keep must be positive. Set it to at least twice the longest delay between a
// tick and a process's call of Once, including clock skew and pauses. A claim
// outlasts keep by about 5%, to allow for clock drift. Until then it uses about
// 200 bytes plus its key in the Locker's cache. If that cache is full, new
// claims and new locks fail with [peercache.ErrFull].
//
// While the cluster is unavailable or the outcome of a write is unknown, Once
// retries for up to 10 seconds (ten times consensus.Options.Lease) or half of
// keep, whichever is shorter. It then returns
// [peercache.ErrUnavailable]. Its other errors wrap the context's error,
// [peercache.ErrClosed], or [peercache.ErrTooLarge] for a key of about 64 KiB
// or more. first is false whenever there is an error.
//
// Once does not promise that the job runs, or that the jobs of different ticks
// do not overlap:
//
//   - If the winner crashes, no other process runs the job. The same can happen
//     if a call times out, is canceled or is interrupted by Close, because its
//     write may still claim the key.
//   - Claims are lost with the data of the consensus group, for example when
//     most of the voters die. A key can then be claimed a second time.
//   - Claims are kept only in memory, even with [peercache.Config].SnapshotDir.
//     They survive a rolling restart. If all members are stopped at the same
//     time, even gracefully, a key can be claimed again after the restart.
func (l *Locker) Once(ctx context.Context, key string, keep time.Duration) (first bool, err error) {
	if keep <= 0 {
		return false, fmt.Errorf("lock: keep is %v, but must be positive", keep)
	}
	if err := l.addHold(); err != nil {
		return false, err
	}
	defer l.holds.Done()

	start := time.Now()
	keep = min(keep, maxKeep)
	limited, cancel := context.WithTimeout(ctx, min(5*l.failover(), keep/2))
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()
	first, err = l.claim(limited, claimKey(key), keep+keep/driftDivisor)
	switch {
	case first && time.Since(start) > keep/2:
		// This process was paused. Its write may have succeeded only because the
		// winner's claim has expired, or its own claim may have expired since.
		err = errTooSlow
	case err == nil:
		return first, nil
	case l.ctx.Err() != nil:
		err = peercache.ErrClosed
	case ctx.Err() != nil:
		err = ctx.Err()
	case errors.Is(err, context.DeadlineExceeded):
		err = errTooSlow
	}
	return false, fmt.Errorf("lock: %w", err)
}

// claim stores a random ID under key if the key has no value, and reports whether
// the key has that ID. It retries until ctx ends, and then returns the reason why
// the cluster was unavailable, if it knows one.
func (l *Locker) claim(ctx context.Context, key string, ttl time.Duration) (bool, error) {
	id := rand.Text()
	var unavailable error // error of the latest attempt whose outcome is unknown
	for {
		err := l.cache.Set(ctx, key, id, peercache.IfAbsent(), peercache.WithTTL(ttl))
		won := err == nil
		if errors.Is(err, peercache.ErrConflict) {
			if unavailable == nil {
				return false, nil
			}
			// The conflict may be with an earlier attempt of this call. If the key
			// has no value by now, the claim of another call has just expired.
			var winner string
			winner, _, err = l.cache.Lookup(ctx, key)
			won = winner == id
		}
		if errors.Is(err, peercache.ErrUnavailable) {
			unavailable = err
		} else if err == nil || ctx.Err() == nil {
			return won, err
		}
		if sleep(ctx, retryDelay) != nil {
			return false, cmp.Or(unavailable, err)
		}
	}
}
