package lease

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// An Agreement tracks which members have confirmed this node's routing table. A
// member confirms the table by reporting the same digest in reply to a request
// that was sent after this node adopted the table. Such a member has dropped its
// copies of all shards whose primary the table has replaced.
//
// An Agreement is safe for concurrent use. SetView must be called before any
// other method.
type Agreement struct {
	self  uint64
	mu    sync.Mutex // serializes updates of round and Round.unconfirmed
	round atomic.Pointer[Round]
}

// A Round is the confirmation of one view. A new round starts with each view,
// and whenever this node may have missed a view.
type Round struct {
	View *cluster.View
	// moved holds the shards whose primary has changed since the last round
	// that all members confirmed.
	moved       protocol.ShardSet
	unconfirmed atomic.Pointer[[]ring.Member] // copied on write
}

// Unconfirmed returns the members that have not confirmed the round. The caller
// must not modify the result.
func (r *Round) Unconfirmed() []ring.Member { return *r.unconfirmed.Load() }

// isConfirmedByWriters reports whether all members that can execute writes have confirmed
// the round. The members that have stepped aside execute none.
func (r *Round) isConfirmedByWriters() bool {
	return !slices.ContainsFunc(r.Unconfirmed(), func(m ring.Member) bool { return !r.View.IsAside(m.Incarnation) })
}

// NewAgreement returns an Agreement for the node with the given incarnation.
func NewAgreement(self uint64) *Agreement { return &Agreement{self: self} }

// Round returns the current round.
func (a *Agreement) Round() *Round { return a.round.Load() }

// SetView starts a round for a new view.
func (a *Agreement) SetView(c *ViewChange) {
	a.mu.Lock()
	defer a.mu.Unlock()
	old := a.round.Load()
	moved := c.moved
	switch {
	case old == nil || c.healed:
		moved = allShards()
	case len(old.Unconfirmed()) > 0:
		for shard := range old.moved.All() {
			moved.Add(shard)
		}
	}
	a.startLocked(c.view, moved)
}

// Restart starts a new round for the current view, in which every shard counts
// as moved. It is called when the other members may have used a routing table
// that this node has not seen.
func (a *Agreement) Restart() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.startLocked(a.round.Load().View, allShards())
}

func (a *Agreement) startLocked(v *cluster.View, moved protocol.ShardSet) {
	r := &Round{View: v, moved: moved}
	r.unconfirmed.Store(new(a.peers(v)))
	a.round.Store(r)
}

// peers returns the members of a view other than this node.
func (a *Agreement) peers(v *cluster.View) (peers []ring.Member) {
	for _, m := range v.Members {
		if m.Incarnation != a.self {
			peers = append(peers, m.Member)
		}
	}
	return peers
}

func allShards() (all protocol.ShardSet) {
	for shard := range ring.Shards {
		all.Add(shard)
	}
	return all
}

// Confirm records the digest in a member's reply. The request must have been
// sent after the caller obtained r.
func (a *Agreement) Confirm(r *Round, member, digest uint64) {
	if digest != r.View.Digest {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	rest := slices.DeleteFunc(slices.Clone(r.Unconfirmed()), func(m ring.Member) bool {
		return m.Incarnation == member
	})
	r.unconfirmed.Store(&rest)
}

// Uncovered returns the members whose copies of a written key might not be
// invalidated by their grantor. The owner that executed the write must
// invalidate the key on these members itself (rule 7).
//
// Uncovered must be called after the write has been replicated. ackedBy is the
// incarnation of the primary that acknowledged the write, or 0 if no primary
// did. The caller must not modify the result.
func (a *Agreement) Uncovered(shard int, ackedBy uint64) []ring.Member {
	r := a.round.Load()
	if primary := r.View.Primary(shard); primary != a.self && primary != ackedBy {
		return a.peers(r.View)
	}
	if r.moved.Has(shard) {
		return r.Unconfirmed()
	}
	return nil
}
