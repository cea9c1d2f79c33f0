package membership

import (
	"context"

	"github.com/peercache/peercache/internal/network/mux"
)

// Members that see different tables agree within moments, when gossip has reached both. Gossip
// may miss one of them, and its next full exchange may be seconds away: for so long that member
// would answer for keys that others own, though it is not sent the writes to them any more. So
// requests and the packets of gossip say by which tables they were sent.

// CompareTables looks at the tables that a peer's request or packet was sent by. With one
// that disagrees for long it exchanges what both know of all members.
func (ms *Membership) CompareDigest(from mux.Identity, digest uint64) {
	v := ms.local.View.Load()
	if digest == v.Digest {
		v.AdoptedBy(from.Incarnation, ms.local.Clock.Now)
		return
	}
	m, listed := v.Find(from.Incarnation)
	if !listed || digest == 0 || !v.NoteMismatch(ms.local.Clock.Elapsed()) {
		return
	}
	ms.local.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, ms.local.Timeouts.Convergence)
		defer cancel()
		if err := ms.join(ctx, m.Addr); err != nil {
			ms.local.Log.Debug("a member sees another table", "peer", m.String(), "err", err)
		}
	})
}
