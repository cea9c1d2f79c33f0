package replication

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

// AskNewcomers asks the members that have just entered the routing table which
// shards they trust, so that they no longer need the writes of all shards. Each
// round of requests follows a replicated item, so an idle node does not keep
// asking. AskNewcomers returns when ctx ends. See "Newcomers" in docs/design/membership.md.
func (r *Replicator) AskNewcomers(ctx context.Context) {
	for {
		select {
		case <-r.used:
		case <-ctx.Done():
			return
		}
		var newcomers []*cluster.Newcomer
		r.local.View.Await(ctx, func(v *cluster.View) bool {
			newcomers = v.UnconfirmedNewcomers(time.Now())
			return len(newcomers) > 0
		})
		var wg sync.WaitGroup
		for _, n := range newcomers {
			if n.Incarnation != r.local.Incarnation {
				wg.Go(func() { r.askNewcomer(ctx, n) })
			}
		}
		wg.Wait()
		task.Sleep(ctx, r.local.Timeouts.Grace/10)
	}
}

// askNewcomer records the shards that n trusts, if n has this node's view.
func (r *Replicator) askNewcomer(ctx context.Context, n *cluster.Newcomer) {
	reply, err := r.peers.Call(ctx, n.Member, mux.Request{Op: protocol.OpTrustedShards}, r.peers.Brief())
	if err == nil && reply.Code == protocol.ReplyOK && len(reply.Body) == len(protocol.ShardSet{}) {
		n.Trusted.Store(new(protocol.ShardSet(reply.Body)))
	}
}
