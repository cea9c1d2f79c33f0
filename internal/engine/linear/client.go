package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
)

// This file implements the coordinator side of reads, writes and loads.

// A Loader produces the value of a missing key. The key and version of the
// returned entry are left unset. A Loader is called in its own goroutine.
type Loader func(ctx context.Context) (protocol.LinearEntry, error)

// checkRetry returns nil if a request that began at start may be retried.
// Otherwise it returns the reason to stop: cancellation, shutdown, quorum loss
// or timeout.
func (l *Caches) checkRetry(ctx context.Context, start time.Duration) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case l.Ctx.Err() != nil:
		return protocol.ErrClosed
	case l.Group.QuorumLost():
		return fmt.Errorf("%w: %w", protocol.ErrUnavailable, l.Group.Obstacle())
	case l.Clock.Elapsed()-start <= l.Timeout:
		return nil
	case l.Group.Committed() == nil || l.Group.NodeMeta != nil && !l.Group.HasLease():
		return fmt.Errorf("%w: %w", protocol.ErrUnavailable, l.Group.Obstacle())
	}
	return errTimeout
}

var errTimeout = fmt.Errorf("%w: timed out waiting for an owner", protocol.ErrUnavailable)

// A GetResult is the result of [Caches.Get].
type GetResult struct {
	protocol.LinearEntry
	Found  bool // whether the key has a value
	Local  bool // whether the read was served from local memory
	Loaded bool // whether this call ran the loader
}

// Get reads a key. If the key is missing and loader is not nil, Get loads it,
// or waits for a load that is already in flight. The returned value is shared
// and must not be modified.
func (l *Caches) Get(ctx context.Context, n protocol.CacheKey, loader Loader) (GetResult, error) {
	return l.get(ctx, n, loader, nil)
}

// get is like Get, but uses batchLoader if it is not nil and the primary allows it.
func (l *Caches) get(ctx context.Context, n protocol.CacheKey, loader, batchLoader Loader) (got GetResult, err error) {
	shardID := shardOf(n)
	q := protocol.LinearGet{CacheKey: n, Batched: batchLoader != nil}
	if loader != nil {
		q.LoadID = newID()
	}
	if p := l.placement.Load(); p != nil {
		q.Generation = p.Generation
		if stored, ok := l.readLocal(&l.shards[shardID], &q); ok {
			return GetResult{stored.toWire(l.Clock.Elapsed()), stored.IsValue(), true, false}, nil
		}
	}
	if chain := peer.ChainFromContext(ctx); chain != nil {
		q.Nested, q.WaitLimit = true, load.BatchWaitLimit(chain, ring.Keyspace(n.Cache))
	}
	restarts, skipped := 0, false
	err = l.callOwners(ctx, shardID, true, 0, func(
		p *placement, to ring.Member, primaryOnly bool,
	) (protocol.Response, error) {
		q.Generation, q.Epoch, q.PrimaryOnly = p.Generation, p.epochNumber(), primaryOnly
		if primaryOnly || to.Incarnation == l.Incarnation {
			return l.readAt(ctx, to, &q)
		}
		return l.readHedged(ctx, p, to, &q)
	}, func(a *protocol.Response) error {
		switch a.Kind {
		case protocol.ResponseLoad, protocol.ResponseLoadInBatch:
			chosen := loader
			if a.Kind == protocol.ResponseLoadInBatch && q.Batched {
				chosen = batchLoader
			}
			got.LinearEntry, err = l.runLoad(ctx, n, a.Entry.OpID, chosen, restarts < load.MaxRestarts)
			if err == errInvalidated {
				restarts++
				q.LoadID = newID()
				return errRetry
			}
			got.Found, got.Loaded = err == nil && got.IsValue(), true
			return err
		case protocol.ResponseEntry:
			if a.Entry.Flags&protocol.FlagDerived != 0 && !skipped {
				// The load began during a Clear, and this call may have begun after the
				// Clear. The next load begins after this call; see clearTable.
				skipped, q.AwaitedLoad = true, 0
				return errRetry
			}
			got.LinearEntry, got.Found = a.Entry, a.Entry.IsValue()
		case protocol.ResponseLoading:
			q.AwaitedLoad = a.Entry.OpID
			return errRetry
		case protocol.ResponseFailed:
			return a.Err
		}
		return nil
	})
	if loader != nil && errors.Is(err, protocol.ErrNotFound) {
		return GetResult{Loaded: got.Loaded}, nil
	}
	return got, err
}

// A WriteResult is the result of [Caches.Change].
type WriteResult struct {
	protocol.LinearVersion
	Counter protocol.Counter // result of an increment
}

// Change sends a write to the key's primary and returns the key's new version.
// Even if the outcome of the write remains unknown, the write never takes
// effect after a later write from this node; see package fence.
func (l *Caches) Change(ctx context.Context, q *protocol.LinearWrite) (v WriteResult, err error) {
	if q.OpID == 0 {
		q.OpID = newID()
	}
	// Storing a loaded value needs no fencing. Any later write to the key
	// invalidates the load, so a delayed loaded value cannot overwrite that
	// write.
	if q.LoadID != 0 {
		v, _, err = l.submit(ctx, q)
		return v, err
	}
	if err := l.abandoned.BeforeWrite(ctx, q.Cache, q.Key); err != nil {
		return v, err
	}
	v, state, err := l.submit(ctx, q)
	if state == unanswered {
		// The write may still be in flight. To abort it, send a request that
		// has the same operation ID and is marked as failed. Whichever of the
		// two requests reaches the primary first determines the outcome of
		// both.
		abort := protocol.LinearWrite{
			LinearEntry: protocol.LinearEntry{CacheKey: q.CacheKey, OpID: q.OpID},
			LoadErr:     errAborted,
		}
		l.abandoned.Add(&fence.Abandoned{
			Cache: q.Cache,
			Keys:  []string{q.Key},
			TTL:   operationTTL,
			Abort: func(ctx context.Context) error {
				_, state, err := l.submit(ctx, new(abort))
				if state == answered {
					return nil
				}
				return err
			},
		})
	}
	return v, err
}

var errAborted = fmt.Errorf("%w: write aborted by its coordinator", protocol.ErrUnavailable)

// A requestState records the progress of a write request.
type requestState uint8

const (
	unsent     requestState = iota
	unanswered              // sent without a response; may still take effect
	answered
)

// submit sends a write to the key's primary, retrying until a primary responds
// with the outcome or the request times out. While a primary is executing the
// write, submit polls it for the outcome without sending the value again.
func (l *Caches) submit(
	ctx context.Context, q *protocol.LinearWrite,
) (v WriteResult, state requestState, err error) {
	var firstEpoch uint64 // epoch in which the write was first sent
	var age requestAge
	accepted := false // whether a primary has reported the write as in progress
	err = l.callOwners(ctx, shardOf(q.CacheKey), false, 2*peer.MaxTransferTime(len(q.Value)), func(
		p *placement, to ring.Member, _ bool,
	) (a protocol.Response, err error) {
		firstEpoch, state = cmp.Or(firstEpoch, p.epochNumber()), unanswered
		q.Epoch, q.Retry = p.epochNumber(), firstEpoch != p.epochNumber()
		if accepted {
			if a, err = l.sendWrite(ctx, p, to, pollFor(q), &age); err != nil || a.Kind != protocol.ResponseAbsent {
				return a, err
			}
		}
		a, err = l.sendWrite(ctx, p, to, q, &age)
		accepted = err == nil && a.Kind == protocol.ResponseRetry
		return a, err
	}, func(a *protocol.Response) error {
		v, state = WriteResult{a.Entry.Stamp, a.Counter}, answered
		return a.Err
	})
	return v, state, err
}

// callOwners sends a request to the owners of a shard and retries until the
// handle callback accepts a response.
//
// If anyOwner is false, only the primary is tried. If it is true, any owner may
// be tried until a replica redirects the request to the primary. If the
// callback returns errRetry, the timeout restarts and the request is sent to
// the primary.
//
// transferTime is the time that the request's value may need to reach the primary
// and then the replicas. It is added to the timeout.
func (l *Caches) callOwners(
	ctx context.Context,
	shardID int,
	anyOwner bool,
	transferTime time.Duration,
	send func(p *placement, m ring.Member, primaryOnly bool) (protocol.Response, error),
	handle func(*protocol.Response) error,
) error {
	var lastErr error
	var failed uint64 // incarnation of the owner that just failed, or 0
	primaryOnly, backoff := !anyOwner, task.Backoff{Min: minBackoff, Max: maxBackoff}
	for start := l.Clock.Elapsed(); ; {
		changed := l.Group.Changed()
		if err := l.checkRetry(ctx, start+transferTime); err == errTimeout {
			return fmt.Errorf("%w: %w", err, lastErr)
		} else if err != nil {
			return err
		}
		p := l.placement.Load()
		m, ok := l.pickOwner(p, shardID, primaryOnly, failed)
		if !ok {
			lastErr = errNoOwner
			task.SleepOr(ctx, task.Jitter(callTimeout), changed)
			continue
		}
		sent := l.Clock.Elapsed()
		a, err := send(p, m, primaryOnly)
		switch {
		case err != nil || a.Kind == protocol.ResponseNotOwner:
			if lastErr = err; err == nil {
				lastErr = errWrongOwner
			}
			if a.Epoch > p.epochNumber() {
				l.Group.Renew()
			}
			if !primaryOnly && failed == 0 { // try another owner before backing off
				failed = m.Incarnation
				continue
			}
			failed, primaryOnly = 0, !anyOwner
			task.SleepOr(ctx, task.Jitter(backoff.Next()), changed)
		case a.Kind == protocol.ResponseNeedPrimary:
			primaryOnly = true
		case a.Kind == protocol.ResponseRetry:
			// The primary continues with the operation even if the caller stops
			// waiting.
			if lastErr == nil {
				start += l.Clock.Elapsed() - sent // Other transfers may have shared the link.
			}
			lastErr = errInProgress
		default:
			if err := handle(&a); err != errRetry {
				return err
			}
			// Poll the primary from now on, since only the primary tracks loads
			// in flight.
			start, primaryOnly = l.Clock.Elapsed(), true
		}
	}
}

// errRetry is returned by a callOwners handler to have the request sent again.
var errRetry = errors.New("peercache: request must be retried")

var (
	errNoOwner    = errors.New("key has no known owner; check that Config.Consensus is set on all members")
	errWrongOwner = errors.New("members do not yet agree on the key's owner")
	errInProgress = errors.New("write has not reached all replicas yet and may still be applied")
)

// pickOwner chooses the member to which a request for the shard is sent. If
// primaryOnly is set, that is the primary. Otherwise it is a random healthy
// owner whose incarnation is not excluded, or the primary if there is no such
// owner.
//
// This node picks itself only if it is the primary. As a replica it could not
// serve the request, because the caller has already checked the local entries.
func (l *Caches) pickOwner(p *placement, shardID int, primaryOnly bool, exclude ...uint64) (m ring.Member, ok bool) {
	if p == nil {
		return m, false
	}
	t := p.current().view.Current
	owners := t.Owners(shardID)
	if len(owners) == 0 {
		return m, false
	}
	primary := t.Member(int(owners[0]))
	if primaryOnly || primary.Incarnation == l.Incarnation && !slices.Contains(exclude, l.Incarnation) {
		return primary, true
	}
	for i, from := 0, rand.N(len(owners)); i < len(owners); i++ {
		m = t.Member(int(owners[(from+i)%len(owners)]))
		if m.Incarnation != l.Incarnation && !slices.Contains(exclude, m.Incarnation) && l.Healthy(m) {
			return m, true
		}
	}
	return primary, true
}

// readAt sends a read request to m, or serves it locally if m is this node.
func (l *Caches) readAt(ctx context.Context, m ring.Member, q *protocol.LinearGet) (protocol.Response, error) {
	if m.Incarnation == l.Incarnation {
		return l.serveRead(ctx, q), nil
	}
	return l.callForResponse(ctx, m, protocol.OpLinearGet, q.Append(nil))
}

// readHedged performs a hedged read. It sends q to m, and also to a second owner
// if m takes longer than usual. An owner behind a slow link can keep a request
// alive for seconds, so the hedge is sent after callTimeout at the latest, and
// further owners follow at the same interval. The first usable response wins.
// Every response is linearizable, because each member checks its lease after it
// receives the request.
func (l *Caches) readHedged(
	ctx context.Context, p *placement, m ring.Member, q *protocol.LinearGet,
) (protocol.Response, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var hedgeResp atomic.Pointer[protocol.Response]
	// Copy the request, because the hedge may still be running when the caller
	// modifies q.
	sentAt, hedgeReq, hasLoader := time.Now(), *q, q.LoadID != 0
	// Clear LoadID so that the hedged request cannot be chosen to run the
	// loader. Its response may be discarded, and the load would then not run.
	hedgeReq.LoadID = 0
	tried := []uint64{m.Incarnation}
	var hedge func()
	hedge = func() {
		other, _ := l.pickOwner(p, shardOf(hedgeReq.CacheKey), false, tried...)
		if ctx.Err() != nil || slices.Contains(tried, other.Incarnation) {
			return
		}
		if delay := min(l.HedgeDelay(m, sentAt), callTimeout-time.Since(sentAt)); delay > 0 {
			time.AfterFunc(delay, hedge)
			return
		}
		tried = append(tried, other.Incarnation)
		time.AfterFunc(callTimeout, hedge)
		l.Go(func(context.Context) {
			a, err := l.readAt(ctx, other, &hedgeReq)
			if err == nil && l.acceptHedged(&a, m, &hedgeReq, hasLoader) {
				hedgeResp.Store(&a)
				cancel()
			}
		})
	}
	timer := time.AfterFunc(min(l.HedgeDelay(m, sentAt), callTimeout), hedge)
	defer timer.Stop()
	a, err := l.readAt(ctx, m, q)
	if resp := hedgeResp.Load(); err != nil && resp != nil {
		return *resp, nil
	}
	return a, err
}

// acceptHedged reports whether the response to a hedged request can be used
// without waiting for the slow member, which received the original request.
//
// A redirect to the primary is usable unless the slow member is the primary. If
// the key is absent and the caller has a loader, acceptHedged changes the
// response to a redirect to the primary.
func (l *Caches) acceptHedged(a *protocol.Response, slow ring.Member, q *protocol.LinearGet, hasLoader bool) bool {
	switch a.Kind {
	case protocol.ResponseEntry:
		return true
	case protocol.ResponseNotOwner:
		return a.Epoch > q.Epoch
	case protocol.ResponseAbsent:
		if !hasLoader {
			return true
		}
		// Only the primary can choose which process loads the key.
		a.Kind = protocol.ResponseNeedPrimary
	case protocol.ResponseNeedPrimary:
	default:
		return false
	}
	p := l.placement.Load()
	return p != nil && !p.isPrimary(slow.Incarnation, shardOf(q.CacheKey))
}

func (l *Caches) callForResponse(
	ctx context.Context, to ring.Member, op uint8, body []byte,
) (a protocol.Response, err error) {
	reply, err := l.call(ctx, to, op, body)
	if err != nil {
		return a, err
	}
	return protocol.ReadResponse(reply.Body)
}

// errValueTooLarge is sent in place of a loaded value that exceeds the size
// limit of any member. Callers waiting for that load then run the loader
// themselves.
var errValueTooLarge = fmt.Errorf("%w: loaded value is too large to send", protocol.ErrUnavailable)

var (
	errInvalidated = fmt.Errorf("%w: load invalidated by a write", protocol.ErrUnavailable)
	errNotStarted  = fmt.Errorf("%w: load dropped before it started", protocol.ErrUnavailable)
)

// runLoad runs a load that the primary has delegated to this call, and stores
// the value unless the key has been written in the meantime. Once started, the
// load continues even if the caller returns. If cancellable is set, a write to
// the key cancels the load, and runLoad returns errInvalidated.
func (l *Caches) runLoad(
	ctx context.Context, n protocol.CacheKey, id uint64, loader Loader, cancellable bool,
) (e protocol.LinearEntry, err error) {
	done := make(chan struct{})
	var loaded protocol.LinearEntry
	var loadErr error
	if !l.Go(func(nodeCtx context.Context) {
		defer close(done)
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(nodeCtx, cancel)()
		loadCtx, invalidate := context.WithCancelCause(ctx)
		defer invalidate(nil)
		keepalive := time.AfterFunc(callTimeout, func() {
			l.keepLoadAlive(ctx, n, id, func() {
				if cancellable {
					invalidate(errInvalidated)
				}
			})
		})
		defer keepalive.Stop()
		loaded, loadErr = loader(loadCtx)
		if loadErr != nil && context.Cause(loadCtx) == errInvalidated {
			loadErr = errInvalidated
		}
		loaded.CacheKey, loaded.OpID = n, id
		loaded.Flags |= protocol.FlagEvictable
		// If the load fails with ErrUnavailable, the primary delegates it to
		// another waiting caller.
		q := &protocol.LinearWrite{LinearEntry: loaded, LoadID: id, LoadErr: loadErr}
		switch {
		case errors.Is(loadErr, protocol.ErrLoadQueued),
			loadErr == context.Canceled,
			loadErr == context.DeadlineExceeded:
			q.LoadErr = errNotStarted
		case loaded.Flags&protocol.FlagTransient != 0 && len(loaded.Value) > protocol.DefaultMaxValueBytes:
			q.Value, q.LoadErr = nil, errValueTooLarge
		}
		if v, err := l.Change(ctx, q); err == nil {
			loaded.Stamp = v.LinearVersion
		}
	}) {
		return e, protocol.ErrClosed
	}
	select {
	case <-done:
		return loaded, loadErr
	case <-ctx.Done():
		return e, ctx.Err()
	}
}

// keepLoadAlive sends periodic keepalives for a load to the key's primary until
// ctx is done. If the key has been written since the load started, it calls the
// given callback.
func (l *Caches) keepLoadAlive(ctx context.Context, n protocol.CacheKey, id uint64, invalidated func()) {
	l.Go(func(context.Context) {
		for ctx.Err() == nil {
			if p := l.placement.Load(); p != nil {
				if m, ok := p.primary(shardOf(n)); ok {
					a, err := l.readAt(ctx, m, &protocol.LinearGet{
						CacheKey:    n,
						Epoch:       p.epochNumber(),
						PrimaryOnly: true,
						LoadID:      id,
						Keepalive:   true,
					})
					if err == nil && a.Kind == protocol.ResponseAbsent {
						invalidated()
					}
				}
			}
			task.Sleep(ctx, callTimeout)
		}
	})
}

// newID returns a random nonzero ID for an operation or a load.
func newID() uint64 { return rand.Uint64() | 1 }
