package linear

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// commitBatchWindow is how long commit notifications are batched before they
// are sent.
const commitBatchWindow = time.Millisecond

// A commitQueue holds outgoing commit notifications, which inform replicas that
// a pending entry has reached all write replicas. Delivery is best effort: a
// replica that misses a notification queries the primary.
type commitQueue struct {
	mu sync.Mutex
	// pending holds the queued notifications by recipient incarnation. mu
	// guards pending and members.
	pending map[uint64][]protocol.Commit
	members map[uint64]ring.Member
	wake    chan struct{} // signaled when notifications are queued
}

const maxQueuedCommits = 1 << 12 // queue limit per recipient

// add queues a commit notification for each write replica of the shard, except
// for this member.
func (cq *commitQueue) add(p *placement, shard int, k protocol.Commit, self uint64) {
	cq.mu.Lock()
	defer cq.mu.Unlock()
	for _, m := range p.current().view.WriteReplicas(shard) {
		if m.Incarnation != self && len(cq.pending[m.Incarnation]) < maxQueuedCommits {
			cq.pending[m.Incarnation] = append(cq.pending[m.Incarnation], k)
			cq.members[m.Incarnation] = m
		}
	}
	select {
	case cq.wake <- struct{}{}:
	default:
	}
}

// drain empties the queue and returns the notifications and their recipients,
// both keyed by incarnation.
func (cq *commitQueue) drain() (pending map[uint64][]protocol.Commit, to map[uint64]ring.Member) {
	cq.mu.Lock()
	defer cq.mu.Unlock()
	pending, to = cq.pending, cq.members
	cq.pending, cq.members = make(map[uint64][]protocol.Commit), make(map[uint64]ring.Member)
	return pending, to
}

// runCommitNotifier sends queued commit notifications in batches until ctx is
// done.
func (l *Caches) runCommitNotifier(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-l.commits.wake:
		case <-ctx.Done():
			return
		}
		task.Sleep(ctx, commitBatchWindow)
		pending, to := l.commits.drain()
		for id, list := range pending {
			l.Go(func(ctx context.Context) {
				_, _ = l.call(ctx, to[id], protocol.OpCommit, protocol.EncodeCommits(list))
			})
		}
	}
}
