package replication

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

const (
	operationTTL = 30 * time.Second // longer than any attempt of an operation can take
	maxOperations = 1 << 17
)

// operations remembers the writes that this node stamped or got from their stamper, by the id
// that all attempts of one write share. When the reply to an attempt was lost, the next attempt
// is answered with what became of the first, and not applied again.
type operationLog struct {
	now func() time.Duration

	mu      sync.Mutex
	byID    map[uint64]*operation // guarded by mu
	completed map[uint64]completedOperation    // guarded by mu; none of them is in byID
	queue   []operationStart               // guarded by mu; the oldest first
}

// A begun names an operation and says when it began here.
type operationStart struct {
	id uint64
	at time.Duration
}

// A settled operation has ended well, and nothing has asked about it since: so it is with nearly all. It has no pointer,
// or the program's collector would follow maxOperations of them in each cycle.
type completedOperation struct {
	version version.Version
	replicated  bool
}

type operation struct {
	replicated  bool            // it came from its stamper
	replicatedVersion    version.Version // guarded by operations.mu; of what came from another stamper while it was stamped here
	waiters atomic.Int64    // attempts that wait for the outcome of the first
	done    chan struct{}   // guarded by operations.mu until closed, with the outcome; nil: none waits
	ended   bool            // guarded by operations.mu: the outcome is known
	version version.Version // constant when ended, like err
	err     error
}

func newOperationLog(now func() time.Duration) *operationLog {
	return &operationLog{now: now, byID: make(map[uint64]*operation), completed: make(map[uint64]completedOperation)}
}

// findLocked returns an operation that has begun here, or nil.
func (o *operationLog) findLocked(id uint64) *operation {
	if s, ok := o.completed[id]; ok {
		delete(o.completed, id)
		o.byID[id] = &operation{replicated: s.replicated, ended: true, version: s.version}
	}
	return o.byID[id]
}

func (o *operationLog) completeLocked(id uint64, s completedOperation) {
	delete(o.byID, id)
	o.completed[id] = s
}

// begin returns an operation that is new here, which the caller then ends, or
// nil.
func (o *operationLog) begin(id uint64) *operation {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.findLocked(id) != nil {
		return nil
	}
	op := new(operation)
	o.byID[id] = op
	o.enqueueLocked(id)
	return op
}

// knows reports whether an operation has begun here.
func (o *operationLog) contains(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.findLocked(id) != nil
}

// queueLocked notes when a new operation began, and forgets those that are too old or too many.
func (o *operationLog) enqueueLocked(id uint64) {
	now := o.now()
	o.queue = append(o.queue, operationStart{id, now})
	for len(o.queue) > maxOperations || now-o.queue[0].at > operationTTL {
		oldest := o.queue[0]
		o.queue = o.queue[1:]
		if old := o.byID[oldest.id]; old != nil && !old.ended && len(o.queue) < maxOperations {
			o.queue = append(o.queue, operationStart{oldest.id, now}) // it is large, or waits for a silent owner
			continue
		}
		delete(o.byID, oldest.id)
		delete(o.completed, oldest.id)
	}
}

// end notes the outcome of a write that begin returned. One that was not stamped
// here is forgotten: another attempt may be.
func (o *operationLog) end(op *operation, w *Write) {
	o.mu.Lock()
	defer o.mu.Unlock()
	op.version, op.err, op.ended = w.version, w.Err, true
	if op.done != nil {
		close(op.done)
	}
	if o.byID[w.OpID] != op {
		return
	}
	if w.Err == nil && op.replicatedVersion.IsZero() {
		o.completeLocked(w.OpID, completedOperation{version: op.version})
	}
	if w.Err != protocol.ErrWriteExpired && w.Err != protocol.ErrNotOwner && w.Err != protocol.ErrViewMismatch {
		return
	}
	if !op.replicatedVersion.IsZero() {
		o.completeLocked(w.OpID, replicatedOperation(op.replicatedVersion))
		return
	}
	for i := len(o.queue) - 1; i >= 0; i-- { // it is one of the last
		if o.queue[i].id == w.OpID {
			o.queue = slices.Delete(o.queue, i, i+1)
			delete(o.byID, w.OpID)
			return
		}
	}
}

// copyOf is an operation that came from its stamper.
func replicatedOperation(v version.Version) completedOperation { return completedOperation{version: v, replicated: true} }

// applied notes that a write came from its stamper, and reports whether it is
// new here.
func (o *operationLog) recordReplicated(id uint64, v version.Version) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	op := o.findLocked(id)
	switch {
	case op == nil:
		o.completeLocked(id, replicatedOperation(v))
		o.enqueueLocked(id)
		return true
	case op.replicated && op.version.Compare(v) < 0: // its stamper moved past something
		o.completeLocked(id, replicatedOperation(v))
		return true
	case !op.replicated && op.replicatedVersion.Compare(v) < 0: // this node may not stamp it after all
		op.replicatedVersion = v
		return true
	default:
		return false
	}
}

// waitFor counts one more attempt that waits for the outcome of an operation. It returns a
// channel that is closed when the outcome is known; nil: it is known already.
func (o *operationLog) waitFor(id uint64) (*operation, <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()
	op := o.findLocked(id)
	if op == nil {
		return nil, nil
	}
	op.waiters.Add(1)
	if op.ended {
		return op, nil
	}
	if op.done == nil {
		op.done = make(chan struct{})
	}
	return op, op.done
}

// await sets the outcome of a write when an earlier attempt of it is known here. copied says that
// this node has the write from a stamper that may have told no other member.
func (o *operationLog) await(ctx context.Context, w *Write) (replicated bool) {
	op, done := o.waitFor(w.OpID)
	if op == nil {
		w.Err = fmt.Errorf("%w: the outcome of the write is forgotten", protocol.ErrUnavailable)
		return false
	}
	defer op.waiters.Add(-1)
	if done != nil {
		select {
		case <-done:
		case <-ctx.Done():
			w.Err = ctx.Err()
			return false
		}
	}
	w.version, w.Err = op.version, op.err
	return op.replicated
}
