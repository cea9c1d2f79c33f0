package linear

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// noteTime is for how long notes are gathered.
const commitBatchWindow = time.Millisecond

// Notes tell the members that hold a key that all of them have the same. They may be lost: who wants to
// know asks the primary.
type commitQueue struct {
	mu      sync.Mutex
	pending map[uint64][]protocol.Commit // guarded by mu, as to; by the member that is to be told
	members map[uint64]ring.Member
	wake    chan struct{} // holds a token when there are some
}

const maxQueuedCommits = 1 << 12 // for one member

// add has all that hold a shard but this member told of a cell.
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

// take returns all notes.
func (cq *commitQueue) drain() (pending map[uint64][]protocol.Commit, to map[uint64]ring.Member) {
	cq.mu.Lock()
	defer cq.mu.Unlock()
	pending, to = cq.pending, cq.members
	cq.pending, cq.members = make(map[uint64][]protocol.Commit), make(map[uint64]ring.Member)
	return pending, to
}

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
			l.Go(func(ctx context.Context) { _, _ = l.call(ctx, to[id], protocol.OpCommit, protocol.EncodeCommits(list)) })
		}
	}
}
