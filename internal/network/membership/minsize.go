package membership

import (
	"context"
	"fmt"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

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

// A sizeCheck remembers the last set of members that has answered.
type sizeCheck struct {
	confirmed atomic.Uint64 // hash of the set
	pings     singleflight.Group
}

// liveMembers returns the number of members that have not exited, and a hash of their set.
func (ms *Membership) liveMembers() (count int, hash uint64) {
	members := ms.local.View.Load().Members
	for i := range members {
		if id := members[i].Incarnation; !ms.peers.Find(id).HasExited() {
			count, hash = count+1, hash+ring.Mix(id)
		}
	}
	return count, hash
}

func (ms *Membership) sizeError(count int) error {
	if count >= ms.cfg.MinClusterSize {
		return nil
	}
	return fmt.Errorf("%w: this node reaches %d of the %d members that it needs (Config.MinClusterSize)",
		protocol.ErrUnavailable, count, ms.cfg.MinClusterSize)
}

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
		err := ms.sizeError(ms.countResponses())
		if err == nil {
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

// countResponses pings all members, and counts the responses up to Config.MinClusterSize.
func (ms *Membership) countResponses() (count int) {
	members := ms.local.View.Load().Members
	responded := make(chan bool, len(members))
	for _, m := range members {
		isSelf := m.Incarnation == ms.local.Incarnation
		if isSelf || !ms.local.Go(func(ctx context.Context) {
			wait := peer.Wait{Limit: ms.local.Timeouts.Failure}
			_, err := ms.peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpPing}, wait)
			responded <- err == nil
		}) {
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
