package coherence

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/lease"
)

const (
	// confirmDelayPerMember, multiplied by the number of members, is the delay
	// before the first pings of a round. Every member pings every other member,
	// so a large cluster must not do this for each view in a burst of changes.
	confirmDelayPerMember = 5 * time.Millisecond
	// maxConfirmBackoff limits the delay between pings to a member that has a
	// different routing table. In a large cluster, the initial delay is the limit
	// if it is longer.
	maxConfirmBackoff = 250 * time.Millisecond
)

// runConfirmations asks the other members to confirm each new routing table,
// until ctx is done.
func (l *Leases) runConfirmations(ctx context.Context) {
	for ctx.Err() == nil {
		superseded := l.newRound.Next()
		round := l.agreement.Round()
		roundCtx, cancel := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() { l.confirmRound(roundCtx, round) })
		select {
		case <-superseded:
		case <-ctx.Done():
		}
		cancel()
		wg.Wait()
	}
}

// confirmRound pings the members with exponential backoff until all of them
// have confirmed a round or ctx is done.
func (l *Leases) confirmRound(ctx context.Context, round *lease.Round) {
	first := time.Duration(len(round.View.Members)) * confirmDelayPerMember
	for delay := first; len(round.Unconfirmed()) > 0; delay = min(2*delay, max(first, maxConfirmBackoff)) {
		if task.Sleep(ctx, delay); ctx.Err() != nil {
			return
		}
		l.pingUnconfirmed(ctx, round, l.local.Timeouts.Failure)
	}
}

// Confirm immediately pings the members that have not confirmed the current
// routing table, and waits briefly for their replies. A node that has just
// become ready can then hold leases from its first read.
func (l *Leases) Confirm(ctx context.Context) {
	l.pingUnconfirmed(ctx, l.agreement.Round(), l.local.Timeouts.SilenceTimeout)
}

// pingUnconfirmed pings each member that has not confirmed a round once, and
// records the replies.
func (l *Leases) pingUnconfirmed(ctx context.Context, round *lease.Round, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, m := range round.Unconfirmed() {
		wg.Go(func() {
			if reply, err := l.peers.Call(ctx, m, mux.Request{Op: protocol.OpPing}, nil); err == nil {
				l.agreement.Confirm(round, m.Incarnation, reply.Fields.Digest)
			}
		})
	}
	wg.Wait()
}
