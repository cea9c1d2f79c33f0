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
	syncTimeout   = 10 * time.Second      // of one request
	syncRetry     = 20 * time.Millisecond // doubles up to lastSyncRetry
	lastSyncRetry = 500 * time.Millisecond
	syncAtOnce    = 4 // sources that are asked at the same time
)

// Shards fills the shards that this node has come to own from the members that had them, mends
// those of which it missed something, and drops those that it owns no more.
type Shards struct {
	local     *local.Member
	store     *store.Store
	peers     *peer.Pool
	Hooks     Hooks
	compares  *compares
	Heat      Heat
	renewals  renewals
	evictions evictions
	Underway  Underway
	unmarked  unmarked
	faults    faults
	pause     pause
	traffic   traffic

	fills round // of the shards that have to be heard of from others
	mends round // of those of which something was missed

	merges atomic.Int64

	mu     sync.Mutex
	rule   *shard.Machine   // guarded by mu, but for Phase: says what may be served
	from   map[int]*filling // guarded by mu; of shards that are behind
	left   map[int]leftOver // guarded by mu; of shards of which there is something all the same
	serial uint64           // guarded by mu; of the view that was followed last
	filled filled           // guarded by mu
}

// filling is what came of a shard that is behind.
type filling struct {
	again int           // how often it was copied in vain
	round shard.Round   // in which heard came
	heard []*shardFetch // the last of each source
}

// A pause is what is known of the last time this process did not run.
type pause struct {
	stage atomic.Int32 // such as away
	met   task.Signal  // fired when the stage is not away any more
	count uint64       // guarded by Shards.mu; of all pauses
}

// Stages after a pause.
const (
	present  int32 = iota // it is over
	reunited              // all others see the same tables, and are to answer before a key is served
	away                  // the others may see other owners than this node
)

// traffic is what other members copy from here, and this node from them.
type traffic struct {
	pace           pace         // of what others copy
	received, sent atomic.Int64 // bytes
	sending        atomic.Int64 // pages that are being sent
}

// filled is what Hooks.Filled is told.
type filled struct {
	shards int   // that were filled since nothing was missing
	bytes  int64 // that were received by then
}

// Hooks are what the shards need of the node. All are called concurrently.
type Hooks struct {
	MaxBody func() int                                          // the largest body of a request or reply
	Serving func() int64                                        // requests of peers under way
	Filled  func(shards int, bytes int64)                       // nothing is missing any more; must not block
	Cleared func(ns *store.Namespace, is func(key string) bool) // what was loaded of some keys is outdated
	Search  func(ctx context.Context)                           // asks for other members at all addresses that are known
	Met     func() int64                                        // how often another member answered there
}

// New returns the shards of a member, which holds none yet.
func New(member *local.Member, held *store.Store, peers *peer.Pool, hooks Hooks) *Shards {
	s := &Shards{
		local: member, store: held, peers: peers, Hooks: hooks, faults: newFaults(member),
		fills: round{wake: make(chan struct{}, 1)},
		mends: round{mend: true, wake: make(chan struct{}, 1)},
		rule:  shard.New(member.Incarnation, ring.Shards),
		from:  make(map[int]*filling), left: make(map[int]leftOver),
	}
	s.rule.Filled = s.adoptLocked
	s.Heat.shards = s
	s.evictions.nonEmpty, s.evictions.full = make(chan struct{}, 1), make(chan struct{}, 1)
	s.compares = &compares{shards: s, agreed: make(map[uint64]*[ring.Shards]uint32)}
	return s
}

// Start fills, mends and compares shards until the node ends.
func (s *Shards) Start() {
	s.local.Go(func(ctx context.Context) { s.run(ctx, &s.fills) })
	s.local.Go(func(ctx context.Context) { s.run(ctx, &s.mends) })
	s.local.Go(s.compares.run)
	s.local.Go(s.Heat.run)
	s.local.Go(s.runEvictions)
}

// seen is a view as the rule wants it.
type seen struct {
	view   *cluster.View
	lasted bool
}

func (v seen) Members() []shard.Member {
	members := make([]shard.Member, len(v.view.Members))
	for i := range members {
		members[i] = ruled(&v.view.Members[i])
	}
	return members
}

func (v seen) Lasted() bool { return v.lasted }

func (v seen) Holds(id uint64, shard int) bool { return v.view.Holds(id, shard) }

func (v seen) AppendHolders(list []uint64, shard int) []uint64 {
	return v.view.AppendMayHold(list, shard)
}

// ruled is a member as the rule wants it.
func ruled(m *protocol.NodeMeta) shard.Member {
	return shard.Member{ID: m.Incarnation, Term: uint64(m.Term) + 1, New: m.State == ring.Joining && m.Term == 0}
}

// Follow marks what a new view makes this node fill or drop, and reports whether there is
// something to drop. It is called before the view is swapped in, so that no caller takes a shard
// for filled that was not.
//
// A table without an owner is followed as well, once there were owners: they may all have died, and what this node
// waits for goes to others that join.
func (s *Shards) Follow(before, after *cluster.View) (lost bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if before == nil || len(after.Current.Members) == 0 && s.serial == 0 {
		return false // a joiner that has not seen the others yet owns nothing
	}
	met := seenActive(before, after)
	if _, active := before.Current.Index(s.local.Incarnation); !active {
		met = nil
	}
	after.Meet(before, met, s.local.Clock.Elapsed())
	if len(met) > 0 {
		s.merges.Add(1)
	}
	for shard, l := range s.left {
		if s.serial == 0 { // of a snapshot: from now on the others copy it
			l.since = s.local.Clock.Elapsed()
		}
		l.heirs = slices.DeleteFunc(l.heirs, func(id uint64) bool { return !after.Holds(id, shard) })
		s.left[shard] = l
	}
	for shard := range ring.Shards {
		was, is := s.holds(shard), after.Holds(s.local.Incarnation, shard)
		if was && len(met) > 0 {
			s.compares.owed[shard].Store(true)
		}
		switch {
		case is && !was:
			s.dropOutdatedLocked(shard)
			delete(s.left, shard)
		case was && !is:
			lost = true
			now := s.local.Clock.Elapsed()
			s.left[shard] = leftOver{since: now, came: now, heirs: after.HolderIncarnations(shard)}
			delete(s.from, shard)
		}
	}
	s.rule.Follow(seen{after, after.Since.Sub(before.Since) > s.local.Times.Former})
	s.reportLocked()
	s.serial = after.Serial
	s.wakeUp()
	return lost
}

// seenActive lists the members that were active already when this node first saw
// them. If it was active itself, two sides of a split meet.
func seenActive(before, after *cluster.View) (seen []ring.Member) {
	for _, m := range after.Members {
		if _, known := before.Find(m.Incarnation); !known && m.State != ring.Joining {
			seen = append(seen, m.Member)
		}
	}
	return seen
}

// holds reports whether writes of a shard go to this node.
func (s *Shards) holds(number int) bool { return s.rule.Phase(number) != shard.Foreign }

// Filled reports whether this node holds all of a shard that it should.
func (s *Shards) Filled(number int) bool { return s.rule.Phase(number) != shard.Behind }

// HoldsAll reports whether this node owns a shard and has all of it: then every write of it comes here.
func (s *Shards) HoldsAll(shard int) bool {
	// The view before the shard's state: a shard is marked before the view in which it has to be filled is there to see.
	return s.local.View.Load().Owns(s.local.Incarnation, shard) && s.Filled(shard)
}

// Missing lists the shards that this node owns by a view and of which it does not hold all yet.
func (s *Shards) Missing(v *cluster.View) []int {
	missing := []int{}
	for shard := range ring.Shards {
		if !s.Filled(shard) && v.Owns(s.local.Incarnation, shard) {
			missing = append(missing, shard)
		}
	}
	return missing
}

// behind notes that another member has something of shards that this node has not. Until it has, it
// does not serve them without asking there.
func (s *Shards) behind(ahead *protocol.NodeMeta, shards []int) {
	if len(shards) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, shard := range shards {
		if f, bad := s.faults.of(ahead.Incarnation, shard); !bad || !f.final {
			s.rule.Ahead(shard, ruled(ahead))
		}
	}
	s.wakeUp()
}

// UnfilledCount returns how many shards are being filled.
func (s *Shards) UnfilledCount() (count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for shard := range ring.Shards {
		if s.rule.Fills(shard) {
			count++
		}
	}
	return count
}

// syncingCount returns how many shards are being filled or mended.
func (s *Shards) syncingCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rule.Behind()
}
