package repair

import (
	"context"
	"errors"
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

// handOverTime bounds how long Shutdown waits for others to take over while they
// copy nothing.
const handoffTimeout = 30 * time.Second

// HandOver waits until every other member that will own what this node owns holds it. The node
// has announced that it is leaving.
//
//  1. Several members leave at once. 2. One of them has yet to hear that some of the others
//     leave, and expects these to own the shard. 3. These know that they leave, and expect that one
//     to own it. Each of them has all that it will own, and none has the shard.
//
// So all have to see the same table, unless they do not agree for long.
func (s *Shards) Handoff(ctx context.Context) error {
	ctx, cancel := peer.WithProgressTimeout(ctx, handoffTimeout, handoffTimeout+peer.MaxTransferTime(int(s.store.Bytes())), s.outgoingProgress)
	defer cancel()
	var takenOverAt time.Duration // when all had first taken over what they own; 0: they have not
	for backoff := minSyncBackoff; ; backoff = min(2*backoff, maxSyncBackoff) {
		v := s.local.View.Load()
		members := s.peers.Members()
		tables, errs := make([]uint64, len(members)), make([]error, len(members))
		var wg sync.WaitGroup
		for i, m := range members {
			wg.Go(func() { tables[i], errs[i] = s.awaitTakeover(ctx, m) })
		}
		wg.Wait()
		if err := errors.Join(errs...); err != nil {
			return err
		}
		now := s.local.Clock.Elapsed()
		if takenOverAt == 0 {
			takenOverAt = now
		}
		same := !slices.ContainsFunc(tables, func(digest uint64) bool { return digest != v.Digest && digest != 0 })
		if same && s.local.View.Load().Digest == v.Digest || now-takenOverAt > s.local.Timeouts.Convergence {
			return nil
		}
		task.Sleep(ctx, backoff)
	}
}

// outgoing grows while others copy from here.
func (s *Shards) outgoingProgress() int64 {
	moved := s.traffic.sent.Load()
	if s.traffic.sending.Load() > 0 { // a large page takes its time on a slow link
		moved += s.peers.Inbound.BulkSent()
	}
	return moved
}

// Incoming grows while this node copies from others.
func (s *Shards) IncomingProgress() int64 {
	moved := s.traffic.received.Load()
	for _, r := range s.peers.All() {
		if conn := r.Bulk.Live.Load(); conn != nil {
			moved += conn.Stats().BytesIn
		}
	}
	return moved
}

// askSettled waits until one member holds what it will own, and returns the digest of
// the tables by which it does; 0: it is gone.
func (s *Shards) awaitTakeover(ctx context.Context, m ring.Member) (table uint64, err error) {
	for {
		if _, alive := s.local.View.Load().Find(m.Incarnation); !alive {
			return 0, nil
		}
		attempt, cancel := context.WithTimeout(ctx, syncTimeout)
		reply, err := s.peers.Call(attempt, m, mux.Request{Op: protocol.OpAwaitHandoff}, nil)
		cancel()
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
			return 0, protocol.Errorf("%s has not taken over all shards: %w", m, err)
		}
		return table, nil
	}
}

// ServeSettled answers a leaving member once this node has seen that it leaves and
// has filled its shards, with the digest of the tables that say which these are.
func (s *Shards) ServeAwaitHandoff(ctx context.Context, from mux.Identity) mux.Reply {
	var digest uint64
	if !s.local.View.Await(ctx, func(v *cluster.View) bool { // what it makes this node fill was marked before
		digest = v.Digest
		m, listed := v.Find(from.Incarnation)
		return !listed || m.State == ring.Leaving && s.TransferCount() == 0
	}) {
		return mux.Reply{Code: protocol.ReplyUnchanged}
	}
	return mux.Reply{Body: protocol.EncodeDigest(digest)}
}
