package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// handoffTimeout is how long Handoff waits while no peer is copying data from
// this node.
const handoffTimeout = 30 * time.Second

// Handoff waits until the other members have synced all shards that they take
// over from this node. The node must already have told its peers that it is
// leaving.
//
// Handoff also waits, for up to the convergence timeout, until all members have
// the same routing table. This prevents the following race:
//
//  1. Several members leave at the same time.
//  2. Member A has not learned that B is leaving, and expects B to take over a
//     shard.
//  3. B expects A to take over the shard. Both report that they are synced, but
//     neither has copied it.
func (s *Shards) Handoff(parent context.Context) error {
	limit := handoffTimeout + peer.MaxTransferTime(int(s.store.Bytes()))
	ctx, cancel := task.WithProgressTimeout(parent, handoffTimeout, limit, s.outgoingProgress)
	defer cancel()
	// takenOverAt is when all members first reported being synced, or 0 if they
	// have not yet.
	var takenOverAt time.Duration
	for backoff := (task.Backoff{Min: minSyncBackoff, Max: maxSyncBackoff}); ; backoff.Sleep(ctx) {
		v := s.local.View.Load()
		members := s.peers.Members()
		tables := make([]uint64, len(members))
		errs := make([]error, len(members))
		var wg sync.WaitGroup
		for i, m := range members {
			wg.Go(func() { tables[i], errs[i] = s.awaitTakeover(ctx, m) })
		}
		wg.Wait()
		if err := errors.Join(errs...); err != nil {
			if ctx.Err() != nil && parent.Err() == nil {
				return fmt.Errorf("%w, because the transfers made too little progress", err)
			}
			return err
		}
		now := s.local.Clock.Elapsed()
		if takenOverAt == 0 {
			takenOverAt = now
		}
		same := !slices.ContainsFunc(tables, func(digest uint64) bool { return digest != v.Digest && digest != 0 })
		if (same && s.local.View.Load().Digest == v.Digest) || now-takenOverAt > s.local.Timeouts.Convergence {
			return nil
		}
	}
}

// outgoingProgress returns a counter that increases while peers are copying
// shards from this node.
func (s *Shards) outgoingProgress() int64 {
	moved := s.traffic.sent.Load()
	// Count the bytes of partially sent pages, because a large page takes a
	// long time on a slow link.
	if s.traffic.sending.Load() > 0 {
		moved += s.peers.Inbound.BulkSent()
	}
	return moved
}

// IncomingProgress returns a counter that increases while this node is copying
// shards from its peers.
func (s *Shards) IncomingProgress() int64 {
	return s.traffic.received.Load() + s.peers.BulkReceived()
}

// awaitTakeover waits until m has synced all shards that it will own. It
// returns the digest of m's routing tables, or 0 if m is gone.
func (s *Shards) awaitTakeover(ctx context.Context, m ring.Member) (table uint64, err error) {
	for {
		if _, alive := s.local.View.Load().Find(m.Incarnation); !alive {
			return 0, nil
		}
		req := mux.Request{Op: protocol.OpAwaitHandoff}
		reply, err := s.peers.Call(ctx, m, req, peer.Wait{Limit: syncTimeout})
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			table, err = protocol.ReadDigest(reply.Body)
		case peer.IsGone(err):
			return 0, nil
		case err == nil && reply.Code != protocol.ReplyUnchanged:
			err = peer.ReplyError(reply)
		case !peer.IsPermanent(err) && ctx.Err() == nil:
			task.Sleep(ctx, minSyncBackoff)
			continue
		case !peer.IsPermanent(err):
			err = ctx.Err()
		}
		if err != nil {
			return 0, protocol.Errorf("shard handoff to %s did not complete: %w", m, err)
		}
		return table, nil
	}
}

// ServeAwaitHandoff handles OpAwaitHandoff from a leaving member. It waits
// until the local view shows the member as leaving and no shard transfer is
// pending, and then replies with the view's digest. A returning node first becomes
// active, because it may be the only owner that remains.
func (s *Shards) ServeAwaitHandoff(ctx context.Context, from mux.Identity) mux.Reply {
	var digest uint64
	// Shards are marked as syncing before a view is published. By the time a
	// view is visible here, the transfer count therefore includes the transfers
	// that the view requires.
	if !s.local.View.Await(ctx, func(v *cluster.View) bool {
		digest = v.Digest
		m, listed := v.Find(from.Incarnation)
		return !listed || (m.State == ring.Leaving && s.TransferCount() == 0 && !v.IsReturning(s.local.Incarnation))
	}) {
		return mux.Reply{Code: protocol.ReplyUnchanged}
	}
	return mux.Reply{Body: protocol.EncodeDigest(digest)}
}
