package store

import (
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
)

// Counters holds the event counters of one cache on one node. They are the
// source of the counters in peercache.CacheStats.
type Counters struct {
	NearHits, LocalHits stats.Counter
	// NearNegative and NearMissing count the reads that found an absence in the near
	// cache. They are not included in NearHits or Gets.
	NearNegative, NearMissing stats.Counter
	// Gets counts the reads that are not counted in NearHits or LocalHits.
	Gets atomic.Int64

	// SlowStoreHits counts the hits in the local store that are not counted in LocalHits.
	SlowStoreHits atomic.Int64

	PeerGets, PeerErrors                               atomic.Int64
	Loads, Coalesced, LoadsOK, LoadsAbsent, LoadErrors atomic.Int64
	LoadsCanceled                                      atomic.Int64
	DecodeErrors, EncodeErrors                         atomic.Int64
	LoadsTooLarge, ServerRequests                      atomic.Int64

	NearInvalidations, LeaseRenewals, LeaseWaits atomic.Int64

	StaleHits, Refreshes, RefreshErrors atomic.Int64
	// LastStaleHit is the failure behind the most recent stale hit, and
	// LastRefreshError is the most recent failure of a background refresh. Each is
	// nil if there has been none.
	LastStaleHit, LastRefreshError atomic.Pointer[Failure]
	// The most recent of the EncodeErrors, DecodeErrors and LoadsTooLarge, or nil.
	LastEncodeError, LastDecodeError, LastTooLarge atomic.Pointer[Failure]

	DirectQueries, LoadPauses atomic.Int64
	LastLoadPause             atomic.Pointer[Failure] // start of the most recent pause, or nil

	LoadsQueued, LoadsWaiting atomic.Int64
	Loading                   atomic.Int64 // number of keys being loaded
}

// A Failure is an error that callers may not have received.
type Failure struct {
	At  time.Duration // time on the node's monotonic clock
	Err error
}

// EarlyEvictions counts the written values that were evicted in the first half of their
// lifetime.
type EarlyEvictions struct {
	Count  atomic.Int64
	LastAt atomic.Int64 // time of the latest eviction on the node's monotonic clock
}
