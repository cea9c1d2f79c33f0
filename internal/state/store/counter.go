package store

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/stats"
)

// Counters holds the event counters of one cache on one node. They are the
// source of the counters in peercache.CacheStats.
type Counters struct {
	NearHits, LocalHits stats.Counter
	// Gets counts the reads that are not counted in NearHits or LocalHits.
	Gets atomic.Int64

	Hits, PeerLoads, PeerErrors                        atomic.Int64
	Loads, Coalesced, LoadsOK, LoadsAbsent, LoadErrors atomic.Int64
	DecodeErrors, LoadsTooLarge, ServerRequests        atomic.Int64

	NearInvalidations, LeaseRenewals, LeaseWaits atomic.Int64

	StaleHits, Refreshes, RefreshErrors atomic.Int64

	LoadsQueued, LoadsWaiting atomic.Int64
	Loading                   atomic.Int64 // number of keys being loaded
}
