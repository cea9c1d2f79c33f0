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
const noteTime = time.Millisecond

// Notes tell the members that hold a key that all of them have the same. They may be lost: who wants to
// know asks the primary.
type notes struct {
	mu    sync.Mutex
	known map[uint64][]protocol.Known // guarded by mu, as to; by the member that is to be told
	to    map[uint64]ring.Member
	wake  chan struct{} // holds a token when there are some
}

const mostNotes = 1 << 12 // for one member

// add has all that hold a shard but this member told of a cell.
func (ns *notes) add(p *plan, shard int, k protocol.Known, self uint64) {
	ns.mu.Lock()
	defer ns.mu.Unlock()
	for _, m := range p.present().view.Holders(shard) {
		if m.Incarnation != self && len(ns.known[m.Incarnation]) < mostNotes {
			ns.known[m.Incarnation] = append(ns.known[m.Incarnation], k)
			ns.to[m.Incarnation] = m
		}
	}
	select {
	case ns.wake <- struct{}{}:
	default:
	}
}

// take returns all notes.
func (ns *notes) take() (known map[uint64][]protocol.Known, to map[uint64]ring.Member) {
	ns.mu.Lock()
	defer ns.mu.Unlock()
	known, to = ns.known, ns.to
	ns.known, ns.to = make(map[uint64][]protocol.Known), make(map[uint64]ring.Member)
	return known, to
}

func (l *Caches) runNotes(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-l.notes.wake:
		case <-ctx.Done():
			return
		}
		task.Sleep(ctx, noteTime)
		known, to := l.notes.take()
		for id, list := range known {
			l.Go(func(ctx context.Context) { _, _ = l.call(ctx, to[id], protocol.OpKnown, protocol.EncodeKnown(list)) })
		}
	}
}
