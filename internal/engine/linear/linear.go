// Package linear keeps the caches that are linearizable. What a primary writes is acknowledged when all
// members have it that may answer for the key, so each of these answers reads from memory: the
// primary-backup scheme of PacificA (Lin et al., MSR-TR-2008-25), with reads at all copies as in Hermes
// (Katsarakis et al., ASPLOS 2020). Who may answer is for package group to say.
package linear

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	// callTime is how long a member may take for an answer before it is asked again, or another one is.
	callTimeout = 250 * time.Millisecond
	// workTime is how long a member waits for something before it answers that it takes longer.
	progressInterval = callTimeout / 2
	// againTime is how soon a member is asked again that could not answer, and mostAgainTime how soon after many attempts.
	minBackoff = 5 * time.Millisecond
	maxBackoff = 80 * time.Millisecond
	// rememberTime is for how long deletes are remembered: longer than anything else of a key may be on its way.
	tombstoneTTL = time.Minute
	// operationTime is the same for operations: longer than their callers try.
	operationTTL = 15 * time.Second
)

// Config is what the caches need of the node.
type Config struct {
	// Call asks a member something.
	Call func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error)
	// Healthy reports whether a member answers, as far as is known.
	Healthy func(ring.Member) bool
	// Overdue returns how long to wait before another member is asked what one was asked at a time. 0: it is late.
	HedgeDelay func(m ring.Member, asked time.Time) time.Duration
	// Room is how many bytes there may be, and Limit how many of one cache; 0: as many. Spent hears now and then
	// how many more there are, or less.
	Capacity      func() int64
	CacheLimit    func(cache string) int64
	OnUsageChange func(bytes int64)
	// Wrote hears of each key that is evicted, and of each write before it is acknowledged; Moved when keys may have gone
	// elsewhere: copies of their values that others have made are old then. Neither may call the caches.
	OnInvalidate    func(protocol.CacheKey)
	OnInvalidateAll func()
	// Patience is how long a caller waits for members that do not answer.
	Timeout time.Duration
}

// Caches are the linearizable caches of one member. Their methods may be called concurrently.
type Caches struct {
	*local.Member
	Config
	Group *group.Group

	placement atomic.Pointer[placement]
	applied   atomic.Pointer[placement] // the same, once all shards go by it
	shards    [ring.Shards]shard
	bytes     atomic.Int64
	nextSweep earliestDeadline // of the shards' own

	evictable atomic.Int64 // how many cells are

	usage   sync.Map // of *Account, by cache
	commits commitQueue

	abandoned fence.Table

	synced     atomic.Pointer[placement] // the last by which all that is held here was there
	attempted  atomic.Pointer[placement] // the same, but for shards that are away
	dead       sync.Map                  // members that a person takes for dead, by incarnation
	lostShards atomic.Int64              // shards of which no member had anything any more
	syncNeeded chan struct{}             // holds a token when there is something to fill
}

// New returns caches that hold nothing. Group is set before Run.
func New(l *local.Member, c Config) *Caches {
	caches := &Caches{Member: l, Config: c, syncNeeded: make(chan struct{}, 1)}
	for i := range caches.shards {
		caches.shards[i].nextSweep = &caches.nextSweep
	}
	caches.commits.wake = make(chan struct{}, 1)
	caches.commits.drain()
	return caches
}

// Run does what no caller waits for, until ctx ends.
func (l *Caches) Run(ctx context.Context) {
	l.Go(l.runSweeper)
	l.Go(l.runCommitNotifier)
	l.runTransfers(ctx)
}

// Lost returns of how many shards no member had anything any more.
func (l *Caches) LostShards() int64 { return l.lostShards.Load() }

// Filled returns the latest epoch in which this member had all that it holds.
func (l *Caches) Synced() uint64 { return l.epochOf(l.synced.Load()) }

// Tried returns the latest epoch in which this member had all that it holds and that was to be had.
func (l *Caches) SyncAttempted() uint64 { return l.epochOf(l.attempted.Load()) }

// numberOf returns the epoch of a plan; 0: it is none of the present group's.
func (l *Caches) epochOf(p *placement) uint64 {
	if now := l.placement.Load(); p == nil || now == nil || !sameGroup(p, now) {
		return 0
	}
	return p.epochNumber()
}

// Away returns how many shards this member lacks since those that have them do not answer.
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

// Bytes returns what the caches take here.
func (l *Caches) Bytes() int64 { return l.bytes.Load() }

func shardOf(n protocol.CacheKey) int { return ring.ShardOf(ring.Keyspace(n.Cache), n.Key) }
