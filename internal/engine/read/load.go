package read

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// errCacheClosed is returned when the cache has been closed in this process.
var errCacheClosed = load.ErrNoLoader

func resultOfLoad(r load.Result) Result {
	if r.Err != nil || r.IsEmpty() {
		return Result{Err: r.Err}
	}
	result := resultOf(r.Entry)
	if result.Local = r.Local; r.Loaded != nil {
		result.Loaded, result.Decoded, result.Fill = true, r.Loaded.Decoded, r.Loaded
	}
	return result
}

// loadAsOwner loads a key, then stores and replicates the value. d is the
// requesting peer if that peer has a loader, and nil otherwise.
func (rd *Reader) loadAsOwner(
	ctx context.Context, ns *store.Namespace, key string, p protocol.ReadPolicy, d *load.Delegate,
) Result {
	return resultOfLoad(rd.loader.Load(ctx, ns, []string{key}, load.Request{Delegate: d, Policy: p})[0])
}

// loadFallback loads a key in this process without storing it. It is used when
// no owner is reachable.
func (rd *Reader) loadFallback(ctx context.Context, s *query) Result {
	return rd.loadLocally(ctx, s.ns, s.key, s.spent, load.LocalOnly)
}

// Reload loads a key in this process without storing it. It is used when the
// stored value is unusable. spent is how long the call has already waited for
// loads.
func (rd *Reader) Reload(ctx context.Context, ns *store.Namespace, key string, spent time.Duration) Result {
	defer peer.ChainFromContext(ctx).Yield()()
	// The read may have to wait for an earlier load before it can start a new
	// one. Passing a non-zero duration as the time already spent makes both
	// waits share one LoadTimeout.
	return rd.loadLocally(ctx, ns, key, max(spent, 1), load.Fresh)
}

func (rd *Reader) loadLocally(
	ctx context.Context, ns *store.Namespace, key string, spent time.Duration, mode load.Mode,
) Result {
	return rd.withLoadTimeout(ctx, ns, spent, func(ctx context.Context) Result {
		if peer.ChainFromContext(ctx).Contains(ns.Keyspace, key) {
			return Result{Err: protocol.ErrLoadCycle}
		}
		return resultOfLoad(rd.loader.Load(ctx, ns, []string{key}, load.Request{Mode: mode})[0])
	})
}

// delegations tracks the loads that this process runs on behalf of primaries
// that have no loader. The zero value is ready to use.
type delegations struct {
	mu    sync.Mutex
	byKey map[delegationKey]*delegation
}

// A delegationKey identifies a delegated load. A new load replaces an earlier
// load with the same delegationKey. The load for a Refresh has a separate key
// and runs concurrently with the earlier load, whose callers still need their
// result if the Refresh fails.
type delegationKey struct {
	flightKey
	forced bool // whether the load is for a Refresh
}

type delegation struct {
	owner, flight uint64
	cancel        context.CancelFunc
}

// loadDelegated starts a load on behalf of a primary and sends the result to
// the primary. It does nothing if this process is already running the same
// delegated load. The returned function cancels the load.
//
// request is the context of the Get that received the delegation, and sent is
// the time at which that Get was sent. Once the loader has been called, the
// load continues even if request is cancelled.
func (rd *Reader) loadDelegated(
	request context.Context, sent time.Time,
	ns *store.Namespace, key string, intent protocol.Intent, flight uint64, owner ring.Member,
) context.CancelFunc {
	ds, k := &rd.delegations, delegationKey{flightKey{ns, key}, intent == protocol.RefreshNow}
	ds.mu.Lock()
	defer ds.mu.Unlock()
	if old := ds.byKey[k]; old != nil && old.owner == owner.Incarnation {
		if old.flight == flight {
			return old.cancel
		}
		old.cancel() // the primary has invalidated the earlier load
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(request))
	d := &delegation{owner.Incarnation, flight, cancel}
	if ds.byKey == nil {
		ds.byKey = make(map[delegationKey]*delegation)
	}
	ds.byKey[k] = d
	rd.local.Go(func(nodeCtx context.Context) {
		defer cancel()
		defer context.AfterFunc(nodeCtx, cancel)()
		keepalive := time.AfterFunc(load.KeepaliveInterval, func() {
			rd.local.Go(func(context.Context) {
				defer cancel()
				rd.keepDelegationAlive(ctx, owner, &protocol.DelegatedResult{
					Cache: ns.Name, Key: key, Flight: flight, Running: true,
				})
			})
		})
		defer keepalive.Stop()
		outcome := rd.loader.BeginFor(ctx, ns, intent, key)[0].Wait(ctx, request, sent)
		// A load that never started has no outcome for other callers. Only this
		// node's request, if it is still waiting, needs to learn that it was shed.
		dropped := outcome.Err != nil && !errors.Is(outcome.Err, protocol.ErrLoad) ||
			errors.Is(outcome.Err, protocol.ErrLoadQueued) && request.Err() != nil
		if !dropped && ctx.Err() == nil {
			rd.deliver(ctx, owner, &protocol.DelegatedResult{
				Cache: ns.Name, Key: key, Flight: flight, Loaded: outcome,
			})
		}
		ds.mu.Lock()
		defer ds.mu.Unlock()
		if ds.byKey[k] == d {
			delete(ds.byKey, k)
		}
	})
	return cancel
}

// keepDelegationAlive sends periodic keepalives for a delegated load to the
// primary. It returns when ctx is done or the primary no longer needs the load.
func (rd *Reader) keepDelegationAlive(
	ctx context.Context, owner ring.Member, keepalive *protocol.DelegatedResult,
) {
	for ctx.Err() == nil {
		if needed, err := rd.peers.CallDelegated(ctx, owner, keepalive); err == nil && !needed {
			return
		}
		task.Sleep(ctx, load.KeepaliveInterval)
	}
}

// deliver sends the result of a delegated load to the primary. It retries on
// connection errors, because all requests for the key are waiting for the
// result.
func (rd *Reader) deliver(ctx context.Context, owner ring.Member, msg *protocol.DelegatedResult) {
	for {
		_, err := rd.peers.CallDelegated(ctx, owner, msg)
		_, isMember := rd.local.View.Load().Find(owner.Incarnation)
		var call *mux.CallError
		switch {
		case err == nil:
			return
		case peer.IsTooLarge(err) && msg.Loaded.Err == nil:
			// The value is too large to send, so send an error instead.
			err = fmt.Errorf("%w: cannot send loaded value of %d bytes: %w",
				protocol.ErrTooLarge, len(msg.Loaded.Value), err)
			msg.Loaded = protocol.Loaded{Err: &protocol.LoadError{Member: rd.local.Name, Err: err}}
		case !errors.As(err, &call) || peer.IsPermanent(err) || peer.IsGone(err) || ctx.Err() != nil || !isMember:
			rd.local.Log.Debug("failed to send loader result to the key's primary", "peer", owner.String(), "err", err)
			return
		default:
			task.Sleep(ctx, peer.DialBackoff)
		}
	}
}

// ServeDelegated handles the result of, or a keepalive for, a load that this
// node has delegated to a peer.
func (rd *Reader) ServeDelegated(req mux.Request) mux.Reply {
	m, err := protocol.ReadDelegatedResult(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.Namespace(m.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	// Copy the value, because the requests waiting for this load read the value
	// after the request buffer has been released.
	m.Loaded.Value = bytes.Clone(m.Loaded.Value)
	if m.Running && !rd.loader.KeepAlive(m.Flight) ||
		!m.Running && !rd.loader.Complete(ns, m.Key, m.Flight, m.Loaded) {
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	return mux.Reply{}
}
