package coherence

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/lease"
)

// maxConfirmBackoff limits the delay between pings to a member that has a
// different routing table. In a large cluster, the initial delay
// (DigestPollDelay) can exceed this limit, and the delay then stays at its
// initial value.
const maxConfirmBackoff = 250 * time.Millisecond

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
	backoff := task.Backoff{Min: l.peers.DigestPollDelay(), Max: maxConfirmBackoff}
	for len(round.Unconfirmed()) > 0 && backoff.Sleep(ctx) {
		l.pingUnconfirmed(ctx, round, l.local.Timeouts.Failure)
	}
}

// Confirm immediately pings the members that have not confirmed the current
// routing table, and waits briefly for their replies. A node that has just
// become ready can then hold leases from its first read.
func (l *Leases) Confirm(ctx context.Context) {
	l.pingUnconfirmed(ctx, l.agreement.Round(), l.local.Timeouts.SilenceTimeout)
}

// Unconfirmed returns the members that have not confirmed the current routing
// table. The caller must not modify the result.
func (l *Leases) Unconfirmed() []ring.Member { return l.agreement.Round().Unconfirmed() }

// pingUnconfirmed pings the members that have not confirmed a round, and
// records their confirmations. It may skip the remaining members once a member
// reports a different routing table.
func (l *Leases) pingUnconfirmed(ctx context.Context, round *lease.Round, timeout time.Duration) {
	members := round.Unconfirmed()
	wait := peer.Wait{Limit: timeout}
	l.peers.CompareDigests(ctx, members, round.View.Digest, wait, func(m ring.Member, same bool, _ error) {
		if same {
			l.agreement.Confirm(round, m.Incarnation, round.View.Digest)
		}
	})
}
