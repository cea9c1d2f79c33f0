package store

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/stats"
)

// Counters count what happens to one cache on one node.
type Counters struct {
	NearHits, OwnHits stats.Counter
	Gets              atomic.Int64 // beside those that hit near copies or count as OwnHits

	Hits, PeerLoads, PeerErrors, Loads, Coalesced, LoadsOK, LoadsAbsent, LoadErrors, DecodeErrors, LoadsTooLarge, ServerRequests atomic.Int64

	LoadsQueued, LoadsWaiting atomic.Int64
	Loading                   atomic.Int64 // keys that loaders are called for and have not returned
}
