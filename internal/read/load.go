package read

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/version"
)

// A borrower is a request of another member, which can load by itself: lend tells it to do so for a
// flight.
type borrower struct {
	member uint64 // its incarnation; 0: it asks for another one, and may have several requests for a key
	lend   func(flight uint64) bool
}

// errDropped says that the cache was closed whose loader was to make a value, or made one. Only
// this process is told: for others, another loader may make it.
var errDropped = fmt.Errorf("%w: the cache", protocol.ErrClosed)

// loadHere loads a key on this node, once for all callers that ask. from is nil for a caller that
// cannot load, and for one of this process, which can. The error is errDropped when there is no
// loader.
func (rd *Reader) loadHere(ctx context.Context, sp *store.Space, key string, from *borrower) Result {
	for {
		r := rd.loadOnce(ctx, sp, key, from)
		if r.Err != errDropped || !sp.CanLoad() && from == nil {
			return r
		}
	}
}

func (rd *Reader) loadOnce(ctx context.Context, sp *store.Space, key string, from *borrower) Result {
	f := rd.flights.join(flightKey{sp, key}, func(f *flight) {
		f.base, f.v, f.keep = rd.store.Base(sp, key), rd.local.HLC.Next(), true
	})
	defer rd.flights.leave(ctx, f)
	f.hurry(ctx)
	if f.lendAgain(from) {
		return rd.lend(ctx, sp, f, from)
	}
	for began := false; ; began = true {
		select {
		case <-f.done:
			return rd.outcome(sp, f, began)
		default:
		}
		select {
		case <-f.done:
			return rd.outcome(sp, f, began)
		case <-ctx.Done():
			return Result{Err: ctx.Err()}
		case <-f.turn:
		}
		if face := sp.Loader(); face != nil {
			if !rd.local.Go(func(context.Context) { rd.runFlight(face, ctx, sp, key, f) }) {
				rd.flights.end(f, Result{Err: protocol.ErrClosed}) // others wait for it
			}
			continue
		}
		if from == nil {
			f.turn <- struct{}{}
			return Result{Err: errDropped}
		}
		if !f.hasBegun() {
			if e, ok := rd.askBeforeLending(ctx, sp, key); ok {
				rd.flights.end(f, resultOf(e))
				continue
			}
			if ctx.Err() == nil {
				f.begins()
			}
		}
		f.lendTo(from)
		return rd.lend(ctx, sp, f, from)
	}
}

// lend has a member load for a flight that was lent to its request.
func (rd *Reader) lend(ctx context.Context, sp *store.Space, f *flight, to *borrower) Result {
	if to.lend(f.id) {
		select {
		case <-f.done:
			return rd.outcome(sp, f, true)
		case <-ctx.Done(): // the caller that was to load has gone
		}
	}
	f.takeBack(to)
	if err := ctx.Err(); err != nil {
		return Result{Err: err}
	}
	return Result{Err: fmt.Errorf("%w: the load could not be lent", protocol.ErrUnavailable)}
}

func (rd *Reader) askBeforeLending(ctx context.Context, sp *store.Space, key string) (protocol.Entry, bool) {
	ctx, cancel := context.WithTimeout(ctx, mostLoadPause)
	defer cancel()
	return rd.shards.AskBeforeLoad(ctx, sp, key)
}

// outcome is what a flight ended with, for the caller that began the load and
// for those that share it.
func (rd *Reader) outcome(sp *store.Space, f *flight, began bool) Result {
	if !began {
		sp.Count.Coalesced.Add(1)
	}
	return f.result
}

// runFlight runs the load of a flight in this process.
func (rd *Reader) runFlight(face *store.Face, caller context.Context, sp *store.Space, key string, f *flight) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(caller))
	defer cancel()
	stop := context.AfterFunc(face.Life, cancel)
	defer stop()
	if !f.runs(cancel) {
		rd.flights.end(f, Result{Err: errAllLeft})
		return
	}
	r := rd.unlessClosed(face, rd.loadFlight(ctx, face, sp, key, f))
	rd.bringOwed(f)
	rd.flights.end(f, r)
}

// unlessClosed returns what a load ended with. If it failed because the node or the cache was
// closed, the error says so.
func (rd *Reader) unlessClosed(face *store.Face, r Result) Result {
	switch {
	case r.Err == nil:
	case rd.local.Life.Err() != nil:
		r.Err = protocol.ErrClosed
	case face.Life.Err() != nil:
		r.Err = errDropped
	}
	return r
}

// loadFlight looks once more, here and with the other owners, and then loads. All of that has
// LoadTimeout.
func (rd *Reader) loadFlight(ctx context.Context, face *store.Face, sp *store.Space, key string, f *flight) Result {
	// 1. A caller misses. 2. An earlier flight stores its value and ends.
	// 3. The caller begins this flight: the value is there by now.
	if e, ok := rd.store.Peek(sp, key); ok && e.Flags&protocol.FlagTombstone == 0 {
		return ownResult(e)
	}
	ctx, cancel := context.WithTimeout(ctx, face.Timeout)
	defer cancel()
	if e, ok := rd.shards.AskBeforeLoad(ctx, sp, key); ok {
		return resultOf(e)
	}
	switch err := ctx.Err(); {
	case errors.Is(err, context.DeadlineExceeded): // another member loads it, and has not ended
		return Result{Err: &protocol.LoadError{Member: rd.local.Name, Err: err}}
	case err != nil:
		return Result{Err: errAllLeft}
	}
	f.begins()
	f.base = version.Later(f.base, rd.store.Base(sp, key))
	return rd.finishLoad(sp, key, f, rd.callLoader(ctx, face, sp, key, f))
}

// awaitLoad waits for a load of a key that is under way here, for a member that is about to load
// it: the two see different primaries. ok is false when there is none with a value.
//
// Where both have yet to ask the other, the greater incarnation loads: so a load waits only for one
// that has begun, or for one of a greater incarnation, and no two wait for each other.
func (rd *Reader) awaitLoad(ctx context.Context, key flightKey, from uint64, progress func(mux.Reply) bool) (r Result, ok bool) {
	f := rd.flights.find(key)
	if f == nil {
		return Result{}, false
	}
	defer rd.flights.leave(ctx, f)
	f.hurry(ctx)
	if !f.hasBegun() && rd.local.Incarnation < from {
		return Result{}, false
	}
	progress(mux.Reply{Code: protocol.ProgressLoading})
	look := time.NewTicker(rd.local.Times.Silence)
	defer look.Stop()
	for len(f.turn) == 0 { // else no caller is left that runs it, or lends it
		select {
		case <-f.done:
			return f.result, f.result.Err == nil && !f.result.absent()
		case <-look.C:
		case <-ctx.Done():
			return Result{}, false
		}
	}
	return Result{}, false
}

// finishLoad keeps what was loaded, unless a write came meanwhile or it is too
// large, and has copies sent to the other owners. The caller waits for those that are
// owed to a new first owner: see bringOwed.
func (rd *Reader) finishLoad(sp *store.Space, key string, f *flight, l protocol.Loaded) Result {
	if l.Err != nil {
		return Result{Err: l.Err}
	}
	e, keep := rd.entryOfLoad(l, version.Order{W: f.base, V: f.v})
	if !keep || !rd.keepFill(sp, key, &e, f) {
		e.Expires = max(rd.local.Clock.Elapsed(), 1) // no other member keeps it either
	}
	r := resultOf(e)
	r.Decoded, r.TTL, r.Loaded = l.Decoded, l.Ttl, true
	return r
}
