package membership

import (
	"context"
	"fmt"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// This file enforces Config.MinClusterSize. Counting the members in the view is not
// enough, because a node that is cut off gives up on its peers one at a time:
//
//  1. The node's proxy dies, so all of its dials are refused.
//  2. A write finds that the key's owners refuse connections, and takes them to have exited.
//  3. The other members have not been dialed yet, and still make up the minimum.
//
// Whenever the set of presumably live members has changed, enough of these members
// must therefore answer a ping before the node acknowledges a write or reports a miss.
//
// When a partition heals, the members also return one at a time, and the first of them
// may not include the owners of a key. After the node has lost members, only the answers
// of members that have the same view count. An overloaded member is slow to remove a dead
// member from its view, so it is exempt unless the node has been below the minimum.

// A sizeCheck remembers the last set of members that has answered.
type sizeCheck struct {
	confirmed atomic.Uint64 // hash of the set
	pings     singleflight.Group
	// losses counts the views in which members were lost. cutOffAt is its value after
	// the last loss that left the node below the minimum, and recovered is its value at
	// the start of the last successful check.
	losses, cutOffAt, recovered atomic.Uint64
	allLive                     atomic.Pointer[liveView]
}

// recordLoss records a view in which members were lost.
func (c *sizeCheck) recordLoss(isBelowMinimum bool) {
	losses := c.losses.Add(1)
	if isBelowMinimum {
		c.cutOffAt.Store(losses)
	}
}

// A liveView caches the result of liveMembers for a view in which no member has
// exited, so that each write or cache miss need not scan the members. It is valid
// until the view's serial number or Pool.FailedDials changes.
type liveView struct{ serial, failedDials, hash uint64 }

// liveMembers returns the number of members that have not exited, and a hash of their set.
// The hash also changes with each loss, so that the size is confirmed again even if the
// same members return.
func (ms *Membership) liveMembers() (count int, hash uint64) {
	v := ms.local.View.Load()
	failedDials := ms.peers.FailedDials.Load()
	if l := ms.size.allLive.Load(); l != nil && l.serial == v.Serial && l.failedDials == failedDials {
		return len(v.Members), l.hash + ms.size.losses.Load()
	}
	allLive := true
	for i := range v.Members {
		id := v.Members[i].Incarnation
		suspect := ms.peers.Find(id).MayHaveExited()
		if !suspect || !ms.peers.Find(id).HasExited() {
			count++
			hash += ring.Mix(id)
		}
		allLive = allLive && !suspect
	}
	if allLive {
		ms.size.allLive.Store(&liveView{v.Serial, failedDials, hash})
	}
	return count, hash + ms.size.losses.Load()
}

func (ms *Membership) sizeError(count int) error {
	if count >= ms.cfg.MinClusterSize {
		return nil
	}
	return fmt.Errorf("%w: this node reaches %d of the %d members that it needs (Config.MinClusterSize)",
		protocol.ErrUnavailable, count, ms.cfg.MinClusterSize)
}

// HasMinSize reports whether Config.MinClusterSize is set.
func (ms *Membership) HasMinSize() bool { return ms.cfg.MinClusterSize > 0 }

// CheckSize returns an error if this node already knows that it reaches fewer than
// Config.MinClusterSize members. It does not block.
func (ms *Membership) CheckSize() error {
	if ms.cfg.MinClusterSize == 0 {
		return nil
	}
	count, _ := ms.liveMembers()
	return ms.sizeError(count)
}

// IsSizeConfirmed reports whether ConfirmSize would succeed without blocking.
func (ms *Membership) IsSizeConfirmed() bool {
	if ms.cfg.MinClusterSize == 0 {
		return true
	}
	count, hash := ms.liveMembers()
	return count >= ms.cfg.MinClusterSize && hash == ms.size.confirmed.Load()
}

// ConfirmSize is like CheckSize, but pings the members if their set has changed.
func (ms *Membership) ConfirmSize(ctx context.Context) error {
	if ms.IsSizeConfirmed() {
		return nil
	}
	count, hash := ms.liveMembers()
	if err := ms.sizeError(count); err != nil {
		return err
	}
	done := ms.size.pings.DoChan(fmt.Sprint(hash), func() (any, error) {
		losses := ms.size.losses.Load()
		err := ms.sizeError(ms.countResponses())
		if err == nil {
			ms.size.recovered.Store(losses)
			ms.size.confirmed.Store(hash)
		}
		return nil, err
	})
	select {
	case r := <-done:
		return r.Err
	case <-ctx.Done():
		return fmt.Errorf("%w: too few members have responded (Config.MinClusterSize): %w",
			protocol.ErrUnavailable, ctx.Err())
	}
}

// BeginRead must precede a read whose miss is passed to ConfirmMiss, together with the
// result. If the node is recovering from a partition, BeginRead waits for the recovery.
func (ms *Membership) BeginRead(ctx context.Context) (recovered uint64) {
	if ms.size.recovered.Load() < ms.size.cutOffAt.Load() {
		_ = ms.ConfirmSize(ctx) // Hits and loads continue in any case.
	}
	return ms.size.recovered.Load()
}

// ConfirmMiss returns an error if a key that a read has not found may exist on the other
// side of a partition. recovered is the result of BeginRead.
func (ms *Membership) ConfirmMiss(ctx context.Context, recovered uint64) error {
	err := ms.ConfirmSize(ctx)
	if err == nil && recovered < ms.size.cutOffAt.Load() {
		return fmt.Errorf("%w: this node was cut off during the read (Config.MinClusterSize)", protocol.ErrUnavailable)
	}
	return err
}

// countResponses pings all members, and counts the responses up to Config.MinClusterSize.
func (ms *Membership) countResponses() (count int) {
	members := ms.local.View.Load().Members
	loads := ms.Loads()
	recovered := ms.size.recovered.Load()
	hadLoss := recovered < ms.size.losses.Load()
	wasCutOff := recovered < ms.size.cutOffAt.Load()
	responded := make(chan bool, len(members))
	for _, m := range members {
		sameView := wasCutOff || (hadLoss && loads[m.Incarnation].Overload == protocol.NotOverloaded)
		isSelf := m.Incarnation == ms.local.Incarnation
		if isSelf || !ms.local.Go(func(ctx context.Context) { responded <- ms.responds(ctx, m.Member, sameView) }) {
			responded <- isSelf
		}
	}
	for left := len(members); left > 0 && count < ms.cfg.MinClusterSize; left-- {
		if <-responded {
			count++
		}
	}
	return count
}

// responds reports whether m answers a ping within the failure timeout. If sameView is
// set, it repeats the ping until m has the view of this node.
func (ms *Membership) responds(ctx context.Context, m ring.Member, sameView bool) bool {
	ctx, cancel := context.WithTimeout(ctx, ms.local.Timeouts.Failure)
	defer cancel()
	for ; ctx.Err() == nil; task.Sleep(ctx, ms.peers.DigestPollDelay()) {
		reply, err := ms.peers.Call(ctx, m, mux.Request{Op: protocol.OpPing}, peer.Wait{})
		if err != nil || !sameView || reply.Fields.Digest == ms.local.View.Load().Digest {
			return err == nil
		}
	}
	return false
}
