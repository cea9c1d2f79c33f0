package load

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// Callers with their own loaders may send several requests while they wait for one flight.
// A batch asks for claims before it waits. A request that several callers share ends when
// one caller gets a claim. A caller that runs a hedge asks for the flight's result just
// before its deadline.
//
// Between two such requests, a write may invalidate the flight, or the flight may end
// with a result that is not cached. The callers would then have to wait for another load.
// The primary therefore remembers which flight they have joined, and lets them resume it.

// maxResumeDelay is how long after their last request callers may resume a flight.
const maxResumeDelay = 10 * time.Second

// A callKey identifies the callers of a key that have the same ClaimRequest.Call.
type callKey struct {
	flightKey
	call uint64
}

// rememberCallLocked lets the callers of b resume f.
func (l *Loader) rememberCallLocked(f *flight, b *bid) {
	key := callKey{f.flightKey, b.Call}
	l.forgetCallLocked(key)
	if f.claims.calls == nil {
		f.claims.calls = make(map[uint64]*time.Timer)
	}
	l.resumable[key] = f
	f.claims.calls[b.Call] = time.AfterFunc(min(b.TimeLeft, maxResumeDelay), func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.forgetCallLocked(key)
	})
}

func (l *Loader) forgetCallLocked(key callKey) {
	if f := l.resumable[key]; f != nil {
		f.claims.calls[key.call].Stop()
		delete(f.claims.calls, key.call)
		delete(l.resumable, key)
	}
}

// forgetCallsLocked keeps all callers from resuming f.
func (l *Loader) forgetCallsLocked(f *flight) {
	for call := range f.claims.calls {
		l.forgetCallLocked(callKey{f.flightKey, call})
	}
}

// resumeLocked joins and returns the flight that an earlier request of the callers of b
// has joined. It returns nil if there is no such flight, or if the request should not wait
// for it. b may be nil.
func (w *waiter) resumeLocked(key flightKey, b *bid) *flight {
	if b == nil || w.isRetry {
		return nil
	}
	f := w.resumable[callKey{key, b.Call}]
	if f == nil {
		return nil
	}
	if !hasEnded(f) && w.mayDeadlockLocked(f) {
		return nil
	}
	w.addWaiterLocked(w.ctx, f, protocol.WantFresh)
	if !hasEnded(f) {
		w.addBidLocked(f, b)
	}
	return f
}
