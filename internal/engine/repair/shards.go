// Package repair makes what this node holds of each shard complete: it copies what the node has
// come to hold, compares it with the other holders, and mends what was missed.
package repair

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/shard"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	syncTimeout          = 10 * time.Second      // of one request
	minSyncBackoff       = 20 * time.Millisecond // doubles up to lastSyncRetry
	maxSyncBackoff       = 500 * time.Millisecond
	maxConcurrentSources = 4 // sources that are asked at the same time
)

// Shards fills the shards that this node has come to own from the members that had them, mends
// those of which it missed something, and drops those that it owns no more.
type Shards struct {
	local       *local.Member
	store       *store.Store
	peers       *peer.Pool
	Hooks       Hooks
	antiEntropy *antiEntropy
	Accesses    AccessReporter
	renewals    renewals
	evictions   evictions
	InFlight    InFlight
	untracked   untrackedSources
	failures    transferFailures
	pause       pauseState
	traffic     traffic

	transfers syncWorker // of the shards that have to be heard of from others
	repairs   syncWorker // of those of which something was missed

	partitionHeals atomic.Int64

	mu         sync.Mutex
	machine    *shard.Machine        // guarded by mu, but for Phase: says what may be served
	progress   map[int]*syncProgress // guarded by mu; of shards that are behind
	orphans    map[int]orphan        // guarded by mu; of shards of which there is something all the same
	viewSerial uint64                // guarded by mu; of the view that was followed last
	synced     syncTotals            // guarded by mu
}

// filling is what came of a shard that is behind.
type syncProgress struct {
	retries int           // how often it was copied in vain
	round   shard.Round   // in which heard came
	fetches []*shardFetch // the last of each source
}

// A pause is what is known of the last time this process did not run.
type pauseState struct {
	stage    atomic.Int32 // such as away
	rejoined task.Signal  // fired when the stage is not away any more
	count    uint64       // guarded by Shards.mu; of all pauses
}

// Stages after a pause.
const (
	stageNormal    int32 = iota // it is over
	stageRejoined               // all others see the same tables, and are to answer before a key is served
	stageRejoining              // the others may see other owners than this node
)

// traffic is what other members copy from here, and this node from them.
type traffic struct {
	limiter        rateLimiter  // of what others copy
	received, sent atomic.Int64 // bytes
	sending        atomic.Int64 // pages that are being sent
}

// filled is what Hooks.Filled is told.
type syncTotals struct {
	shards int   // that were filled since nothing was missing
	bytes  int64 // that were received by then
}

// Hooks are what the shards need of the node. All are called concurrently.
type Hooks struct {
	MaxBody  func() int                                          // the largest body of a request or reply
	Serving  func() int64                                        // requests of peers under way
	Synced   func(shards int, bytes int64)                       // nothing is missing any more; must not block
	Cleared  func(ns *store.Namespace, is func(key string) bool) // what was loaded of some keys is outdated
	Discover func(ctx context.Context)                           // asks for other members at all addresses that are known
	Contacts func() int64                                        // how often another member answered there
}

// New returns the shards of a member, which holds none yet.
func New(member *local.Member, st *store.Store, peers *peer.Pool, hooks Hooks) *Shards {
	s := &Shards{
		local: member, store: st, peers: peers, Hooks: hooks, failures: newTransferFailures(member),
		transfers: syncWorker{wake: make(chan struct{}, 1)},
		repairs:   syncWorker{repair: true, wake: make(chan struct{}, 1)},
		machine:   shard.New(member.Incarnation, ring.Shards),
		progress:  make(map[int]*syncProgress), orphans: make(map[int]orphan),
	}
	s.machine.OnSynced = s.finishSyncLocked
	s.Accesses.shards = s
	s.evictions.nonEmpty, s.evictions.full = make(chan struct{}, 1), make(chan struct{}, 1)
	s.antiEntropy = &antiEntropy{shards: s, acked: make(map[uint64]*[ring.Shards]uint32)}
	return s
}

// Start fills, mends and compares shards until the node ends.
func (s *Shards) Start() {
	s.local.Go(func(ctx context.Context) { s.run(ctx, &s.transfers) })
	s.local.Go(func(ctx context.Context) { s.run(ctx, &s.repairs) })
	s.local.Go(s.antiEntropy.run)
	s.local.Go(s.Accesses.run)
	s.local.Go(s.runEvictions)
}

// seen is a view as the rule wants it.
type machineView struct {
	view   *cluster.View
	lasted bool
}

func (v machineView) Members() []shard.Member {
	members := make([]shard.Member, len(v.view.Members))
	for i := range members {
		members[i] = machineMember(&v.view.Members[i])
	}
	return members
}

func (v machineView) PreviousConverged() bool { return v.lasted }

func (v machineView) Holds(id uint64, shard int) bool { return v.view.IsWriteReplica(id, shard) }

func (v machineView) AppendHolders(list []uint64, shard int) []uint64 {
	return v.view.AppendPossibleReplicas(list, shard)
}

// ruled is a member as the rule wants it.
func machineMember(m *protocol.NodeMeta) shard.Member {
	return shard.Member{ID: m.Incarnation, Rejoins: uint64(m.Rejoins) + 1, New: m.State == ring.Joining && m.Rejoins == 0}
}

// Follow marks what a new view makes this node fill or drop, and reports whether there is
// something to drop. It is called before the view is swapped in, so that no caller takes a shard
// for filled that was not.
//
// A table without an owner is followed as well, once there were owners: they may all have died, and what this node
// waits for goes to others that join.
func (s *Shards) ApplyView(before, after *cluster.View) (lost bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if before == nil || len(after.Current.Members) == 0 && s.viewSerial == 0 {
		return false // a joiner that has not seen the others yet owns nothing
	}
	healed := newlySeenActive(before, after)
	if _, active := before.Current.Index(s.local.Incarnation); !active {
		healed = nil
	}
	after.RecordHeal(before, healed, s.local.Clock.Elapsed())
	if len(healed) > 0 {
		s.partitionHeals.Add(1)
	}
	for shard, l := range s.orphans {
		if s.viewSerial == 0 { // of a snapshot: from now on the others copy it
			l.lastHeld = s.local.Clock.Elapsed()
		}
		l.successors = slices.DeleteFunc(l.successors, func(id uint64) bool { return !after.IsWriteReplica(id, shard) })
		s.orphans[shard] = l
	}
	for shard := range ring.Shards {
		was, is := s.holds(shard), after.IsWriteReplica(s.local.Incarnation, shard)
		if was && len(healed) > 0 {
			s.antiEntropy.pendingHandoff[shard].Store(true)
		}
		switch {
		case is && !was:
			s.dropOutdatedLocked(shard)
			delete(s.orphans, shard)
		case was && !is:
			lost = true
			now := s.local.Clock.Elapsed()
			s.orphans[shard] = orphan{lastHeld: now, lastReceived: now, successors: after.WriteReplicaIncarnations(shard)}
			delete(s.progress, shard)
		}
	}
	s.machine.ApplyView(machineView{after, after.Since.Sub(before.Since) > s.local.Timeouts.Grace})
	s.reportLocked()
	s.viewSerial = after.Serial
	s.wakeUp()
	return lost
}

// seenActive lists the members that were active already when this node first saw
// them. If it was active itself, two sides of a split meet.
func newlySeenActive(before, after *cluster.View) (seen []ring.Member) {
	for _, m := range after.Members {
		if _, known := before.Find(m.Incarnation); !known && m.State != ring.Joining {
			seen = append(seen, m.Member)
		}
	}
	return seen
}

// holds reports whether writes of a shard go to this node.
func (s *Shards) holds(number int) bool { return s.machine.Phase(number) != shard.NotHeld }

// Filled reports whether this node holds all of a shard that it should.
func (s *Shards) Synced(number int) bool { return s.machine.Phase(number) != shard.Syncing }

// HoldsAll reports whether this node owns a shard and has all of it: then every write of it comes here.
func (s *Shards) OwnsSynced(shard int) bool {
	// The view before the shard's state: a shard is marked before the view in which it has to be filled is there to see.
	return s.local.View.Load().Owns(s.local.Incarnation, shard) && s.Synced(shard)
}

// Missing lists the shards that this node owns by a view and of which it does not hold all yet.
func (s *Shards) Missing(v *cluster.View) []int {
	missing := []int{}
	for shard := range ring.Shards {
		if !s.Synced(shard) && v.Owns(s.local.Incarnation, shard) {
			missing = append(missing, shard)
		}
	}
	return missing
}

// behind notes that another member has something of shards that this node has not. Until it has, it
// does not serve them without asking there.
func (s *Shards) markBehind(ahead *protocol.NodeMeta, shards []int) {
	if len(shards) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, shard := range shards {
		if f, bad := s.failures.lookup(ahead.Incarnation, shard); !bad || !f.final {
			s.machine.PeerAhead(shard, machineMember(ahead))
		}
	}
	s.wakeUp()
}

// UnfilledCount returns how many shards are being filled.
func (s *Shards) TransferCount() (count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for shard := range ring.Shards {
		if s.machine.NeedsTransfer(shard) {
			count++
		}
	}
	return count
}

// syncingCount returns how many shards are being filled or mended.
func (s *Shards) syncingCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.SyncingCount()
}
