// Package linear implements linearizable caches. The root package calls it
// through [Engine].
//
// Each key has a primary that orders its writes. A write is acknowledged only
// after it has reached every member that may serve reads of the key, so each of
// those members can serve reads from memory. This is the primary-backup scheme
// of PacificA (Lin et al., MSR-TR-2008-25), with reads at all replicas as in
// Hermes (Katsarakis et al., ASPLOS 2020).
//
// An entry is pending until all of its write replicas are known to have it, and
// committed afterwards. Pending entries are never returned to readers. Package
// group provides the epochs and leases that determine which members may serve
// reads.
package linear

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/engine/turn"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	// callTimeout is how long to wait for a silent member before retrying or
	// trying another member; see [Caches.call].
	callTimeout = 250 * time.Millisecond
	// progressInterval is how long a request handler blocks before it replies
	// that the operation is still in progress.
	progressInterval = callTimeout / 2
	// minBackoff and maxBackoff bound the exponential backoff between retries.
	minBackoff = 5 * time.Millisecond
	maxBackoff = 80 * time.Millisecond
	// tombstoneTTL is how long tombstones are kept if memory permits.
	tombstoneTTL = 20 * time.Second
	// operationTTL is how long the outcome of an operation is kept for
	// deduplication if memory permits. It exceeds the time for which callers
	// retry.
	operationTTL = 15 * time.Second
)

// Config holds the dependencies and settings of [Caches].
type Config struct {
	// Call sends a request to a member and returns its reply.
	Call func(ctx context.Context, to ring.Member, req mux.Request, wait peer.Wait) (mux.Reply, error)
	// Healthy reports whether a member is believed to be responsive.
	Healthy func(ring.Member) bool
	// HedgeDelay returns how much longer to wait before hedging a request that
	// was sent to m at the given time. It returns 0 if the response is overdue.
	HedgeDelay func(m ring.Member, asked time.Time) time.Duration
	// Capacity returns the byte limit for all caches together.
	Capacity func() int64
	// CacheLimit returns the byte limit for one cache, or 0 if only Capacity
	// applies.
	CacheLimit func(cache string) int64
	// AvailableBytes returns the part of Capacity that is used by the entries
	// of Available caches.
	AvailableBytes func() int64
	// AvailableEvictions returns the number of entries that Available caches
	// have evicted so far. It also returns their average size in bytes, or 0
	// if the node has memory to spare.
	AvailableEvictions func() (count, size int64)
	// OnUsageChange is called periodically with the change in memory usage,
	// which may be negative.
	OnUsageChange func(bytes int64)
	// OnInvalidate is called so that the near cache can drop a key. It is
	// called when the key is evicted, and before a write to the key is
	// acknowledged. It must not call back into Caches.
	OnInvalidate func(protocol.CacheKey)
	// OnInvalidateAll is called when key ownership may have changed, which
	// makes all near cache entries stale. It must not call back into Caches.
	OnInvalidateAll func()
	// Timeout is how long a request is retried while members are unresponsive.
	// It also limits the wait for a single response.
	Timeout time.Duration
}

// Caches stores one member's share of all linearizable caches and coordinates
// requests for them. It is safe for concurrent use.
type Caches struct {
	*local.Member
	Config
	Group *group.Group

	placement atomic.Pointer[placement]
	applied   atomic.Pointer[placement] // latest placement applied to every shard
	shards    [ring.Shards]shard
	bytes     atomic.Int64 // memory used by entries, excluding the history
	history   history
	nextSweep earliestDeadline // earliest sweep deadline of any shard

	evictable atomic.Int64 // number of evictable entries
	evictor   evictor

	usage   sync.Map // maps cache names to *Usage
	commits commitQueue

	turns         turn.Table
	abandoned     fence.Table
	expiredValues sync.Map // maps operation IDs to values; see servePeerWrite

	synced     atomic.Pointer[placement] // latest placement in which all shards were synced
	attempted  atomic.Pointer[placement] // like synced, but ignoring unavailable shards
	lostShards atomic.Int64              // number of shards whose data was lost
	syncNeeded chan struct{}             // wakes runTransfers
}

// New returns an empty Caches. The caller must set Group before calling Run.
func New(l *local.Member, c Config) *Caches {
	caches := &Caches{Member: l, Config: c, syncNeeded: make(chan struct{}, 1)}
	for i := range caches.shards {
		caches.shards[i].nextSweep = &caches.nextSweep
		caches.shards[i].history = &caches.history
	}
	caches.evictor.orders = make(map[string]*evictionOrder)
	caches.commits.wake = make(chan struct{}, 1)
	caches.commits.drain()
	return caches
}

// Run runs the sweeper, commit notifications and shard transfers until ctx is
// done.
func (l *Caches) Run(ctx context.Context) {
	l.Go(l.runSweeper)
	l.Go(l.runCommitNotifier)
	l.runTransfers(ctx)
}

// LostShards returns the number of shards that this member has reset to empty
// because no member had their data.
func (l *Caches) LostShards() int64 { return l.lostShards.Load() }

// Synced returns the latest epoch in which all of this member's shards were
// synced, or 0 if there is none.
func (l *Caches) Synced() uint64 { return l.epochOf(l.synced.Load()) }

// SyncAttempted is like Synced, but ignores shards that cannot be synced
// because the members that may have them are unresponsive.
func (l *Caches) SyncAttempted() uint64 { return l.epochOf(l.attempted.Load()) }

// Progress returns the state of this member's data, for the group's leader.
func (l *Caches) Progress() group.Progress {
	return group.Progress{Synced: l.Synced(), SyncAttempted: l.SyncAttempted(), InUse: len(l.cachesInUse()) > 0}
}

// epochOf returns the epoch number of p, or 0 if p is nil or does not belong to
// the current group.
func (l *Caches) epochOf(p *placement) uint64 {
	if now := l.placement.Load(); p == nil || now == nil || !sameGroup(p, now) {
		return 0
	}
	return p.epochNumber()
}

// UnavailableShards returns the number of shards that this member cannot sync
// because the members that may have them are unresponsive.
func (l *Caches) UnavailableShards() (unavailable int) {
	for shardID := range l.shards {
		sh := &l.shards[shardID]
		sh.mu.RLock()
		if sh.unavailable {
			unavailable++
		}
		sh.mu.RUnlock()
	}
	return unavailable
}

// Bytes returns the memory used by all linearizable caches on this member.
func (l *Caches) Bytes() int64 { return l.bytes.Load() + l.history.bytes() }

func shardOf(n protocol.CacheKey) int { return ring.ShardOf(ring.Keyspace(n.Cache), n.Key) }
