package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/store"
)

// loadAlone loads a key for callers of this process when no owner answers.
// Nothing of it is kept.
func (rd *Reader) loadAlone(ctx context.Context, s *search) Result {
	return rd.within(ctx, s.sp, s.spent, func(ctx context.Context) Result { return rd.loadOrphan(ctx, s.sp, s.key) })
}

func (rd *Reader) loadOrphan(ctx context.Context, sp *store.Space, key string) Result {
	if peer.ChainOf(ctx).Has(sp.Keyspace, key) {
		return Result{Err: protocol.ErrLoadCycle}
	}
	face := sp.Loader()
	if face == nil {
		return Result{Err: errDropped}
	}
	f := rd.orphans.join(flightKey{sp, key}, func(*flight) {})
	select {
	case <-f.turn:
		rd.local.Go(func(context.Context) {
			ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
			defer cancel()
			stop := context.AfterFunc(face.Life, cancel)
			defer stop()
			r := Result{Err: errAllLeft}
			if f.runs(cancel) {
				r = rd.unlessClosed(face, rd.finishLoad(sp, key, f, rd.callLoader(ctx, face, sp, key, nil)))
			}
			rd.orphans.end(f, r)
		})
	default:
	}
	if r := rd.awaitOrphan(ctx, f); r.Err != errDropped {
		return r
	}
	return rd.loadOrphan(ctx, sp, key) // the cache may have been made again
}

// awaitOrphan waits for a flight that the caller has joined, and leaves it.
func (rd *Reader) awaitOrphan(ctx context.Context, f *flight) Result {
	defer rd.orphans.leave(ctx, f)
	select {
	case <-f.done:
		return f.result
	case <-ctx.Done():
		return Result{Err: ctx.Err()}
	case <-rd.local.Life.Done():
		return Result{Err: protocol.ErrClosed}
	}
}

// LoadAgain loads a key in this process, in place of what was found, for a call that has
// waited for loads already. Nothing of it is kept.
//
// No write ends such a load, so a caller shares none that began before it came: it waits for that, and shares the next.
func (rd *Reader) LoadAgain(ctx context.Context, sp *store.Space, key string, spent time.Duration) Result {
	defer peer.ChainOf(ctx).Waits()()
	spent = max(spent, 1) // so that one limit holds for both loads
	return rd.within(ctx, sp, spent, func(ctx context.Context) Result {
		if peer.ChainOf(ctx).Has(sp.Keyspace, key) {
			return Result{Err: protocol.ErrLoadCycle}
		}
		if f := rd.orphans.find(flightKey{sp, key}); f != nil {
			if rd.awaitOrphan(ctx, f); ctx.Err() != nil {
				return Result{Err: ctx.Err()}
			}
		}
		return rd.loadOrphan(ctx, sp, key)
	})
}
