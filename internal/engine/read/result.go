package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// A Result is the outcome of reading one key. If Err is not nil, the read has
// failed. Otherwise, if Found is set, Entry holds the value. Otherwise the key
// is absent, and Entry is a negative entry, a tombstone or zero.
type Result struct {
	Err        error
	Entry      protocol.Entry
	Found      bool
	Provenance Provenance

	// LookAgain is set instead of any other field if a concurrent read has brought the key
	// into this process. The caller must repeat its read, starting with the near cache.
	LookAgain bool
	// SkipNear forbids the caller to add the result to the near cache. Either the
	// result has already been offered to the near cache, or no invalidation would
	// reach the copy.
	SkipNear bool
	// Lease is the subscription under which the caller may keep a near copy of
	// the value, or nil if no lease was granted.
	Lease *lease.Subscription
	// TagEpoch is the epoch of the tag table before the read.
	TagEpoch uint64
	// Decoded is a pointer to the decoded value, or nil if Entry has not been
	// decoded yet. Other callers may share the value, and it may be a loader's memory.
	Decoded any
	// Spent is the part of LoadTimeout that is no longer available for a reload. This
	// package counts only the loads whose result never arrived; see loadTimer.
	Spent time.Duration

	cause  error            // error of a load; see OwnErr and FallbackErr
	loaded *protocol.Loaded // the loader's output, which may be an error; see isReportable
	grant  protocol.Grant   // grant in the owner's reply, before it is accepted

	loadedHere bool // whether a loader has run in this process for the result; see Source
	stored     bool // whether this node, a replica, has stored the fetched entry

	// An owner may answer a request for a claim with claim or unclaimed instead of an entry;
	// see load.Result. Such a result never leaves this package.
	claim     *protocol.Claim
	cohort    *cohort // other reads that have shared the request for the claim, or nil
	unclaimed bool
}

// A Provenance tells where a Result came from.
type Provenance uint8

const (
	// FromOwner means that an owner of the key has answered without a load. As
	// the zero value, it is also the provenance of most failed reads.
	FromOwner Provenance = iota
	// FromLocalStore means that the entry was read from this node's store.
	FromLocalStore
	// FromLoader means that a loader has run, in this process or on another
	// member. Other callers may share the decoded value.
	FromLoader
	// FromOwnLoader means that the caller's own loader has run, which is the function
	// that it passed to GetOrLoad or GetManyOrLoad. The decoded value belongs to the caller.
	FromOwnLoader
	// FromFallback means that the entry is a stale value, which is returned
	// because no fresh value could be loaded; see stale.go.
	FromFallback
)

// OwnErr returns the unchanged error of the caller's own loader, or nil. If that
// loader has reported the key as absent, OwnErr returns its error although r.Err is nil.
func (r *Result) OwnErr() error {
	if r.Provenance != FromOwnLoader {
		return nil
	}
	return r.cause
}

// FallbackErr returns the error that the read would have returned without its
// fallback. It returns nil if r is not a fallback.
func (r *Result) FallbackErr() error {
	if r.Provenance != FromFallback {
		return nil
	}
	return r.cause
}

// isLoaded reports whether r is the outcome of a load.
func (r *Result) isLoaded() bool { return r.Provenance == FromLoader || r.Provenance == FromOwnLoader }

func resultOf(e protocol.Entry) Result {
	if !e.IsValue() {
		return Result{Entry: e}
	}
	return Result{Entry: e, Found: true}
}

// isConclusive reports whether r is an entry or a miss, as opposed to an error, a claim or the
// denial of a claim.
func (r *Result) isConclusive() bool { return r.Err == nil && r.claim == nil && !r.unclaimed }

// isReportable reports whether r has a loader's output that may be passed on to the key's primary
// and to other callers. A caller's own loader has no such output if it has not run, or if the
// caller's context or the closing of the cache has ended it. The result of a direct query is
// passed on only through directQuery.result.
func (r *Result) isReportable() bool { return r.loaded != nil }

// makeUnreportable removes the loader's output from r.
func (r *Result) makeUnreportable() { r.loaded = nil }

// hasNoEntry reports whether r has no value, negative entry or tombstone.
func (r *Result) hasNoEntry() bool { return !r.Found && r.Entry.Flags == 0 }

// isCachedAnswer reports whether r has a value or a negative entry.
func (r *Result) isCachedAnswer() bool { return r.Found || r.Entry.Flags&protocol.FlagNegative != 0 }

// outcome classifies r for the request statistics. ctx is the caller's context.
func (r *Result) outcome(ctx context.Context) store.Outcome {
	isCachedNegative := r.Entry.Flags&protocol.FlagNegative != 0 && !r.isLoaded()
	switch {
	case r.Err != nil && protocol.IsAnswer(r.Err):
		return store.GotAbsent
	case r.Err != nil && ctx.Err() == context.Canceled:
		return store.GotCanceled
	case r.Err != nil:
		return store.GotError
	case !r.Found && isCachedNegative:
		return store.GotNegative
	case !r.Found:
		return store.GotAbsent
	case r.Provenance == FromFallback:
		return store.GotStale
	case r.Provenance == FromLocalStore:
		return store.GotLocalSlow
	case r.isLoaded():
		return store.GotLoad
	default:
		return store.GotPeer
	}
}

// localResult returns the Result for an entry from the local store.
func localResult(e protocol.Entry) Result {
	r := resultOf(e)
	r.Provenance = FromLocalStore
	return r
}
