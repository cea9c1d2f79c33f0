package replication

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

const (
	// operationTTL is how long a finished operation is remembered. It exceeds the
	// duration of any attempt.
	operationTTL  = 30 * time.Second
	maxOperations = 1 << 17
)

// An operationLog makes retries idempotent. It records, by operation ID, the
// recent writes that this node executed as a primary or received as a replica.
// A retry after a lost reply gets the result of the first attempt instead of
// being applied again.
type operationLog struct {
	now func() time.Duration

	mu sync.Mutex
	// finished has a record for each operation that has ended. For most operations,
	// which succeed and are never retried, that is the only record.
	finished history
	// byID holds the operations that are running, have failed, or have been looked up
	// since they ended. It takes precedence over finished.
	byID map[uint64]*operation
}

// An operation is the state of one write in an operationLog.
type operation struct {
	// replicated is true if this node received the write from a primary instead
	// of executing it.
	replicated bool
	// replicatedVersion is set if another primary replicated the write to this
	// node while this node was also executing it. It is the version that the
	// other primary assigned, and is guarded by operationLog.mu.
	replicatedVersion version.Version
	// waiters is the number of retries that are waiting for the result.
	waiters atomic.Int64
	// done is closed when the result is set. The first waiter creates it while
	// holding operationLog.mu.
	done chan struct{}
	// ended is true once the result is set. It is guarded by operationLog.mu.
	ended bool
	// The remaining fields are the result. They are immutable once ended is true.
	count   Count
	version version.Version
	err     error
}

func newOperationLog(now func() time.Duration) *operationLog {
	return &operationLog{now: now, byID: make(map[uint64]*operation)}
}

// findLocked returns the operation with the given ID, or nil if it is unknown.
func (o *operationLog) findLocked(id uint64) *operation {
	op := o.byID[id]
	if op != nil {
		return op
	}
	if r := o.finished.find(id); r != nil {
		op = &operation{replicated: r.replicated, ended: true, version: r.version, count: r.count}
		o.byID[id] = op
	}
	return op
}

// finishLocked records that an operation has ended, and removes it from byID. It
// forgets the oldest operations if they have exceeded operationTTL or the log is
// full.
func (o *operationLog) finishLocked(r result) {
	for o.finished.len() == maxOperations || (o.finished.len() > 0 && r.at-o.finished.oldest().at > operationTTL) {
		oldest := o.finished.oldest().id
		o.finished.dropOldest()
		if op := o.byID[oldest]; op != nil && op.ended {
			delete(o.byID, oldest)
		}
	}
	delete(o.byID, r.id)
	o.finished.add(r)
}

// begin adds a new operation for each write, unless the write's ID is already in the
// log. The caller must later call end.
func (o *operationLog) begin(writes []*Write) {
	ops := make([]operation, len(writes))
	o.mu.Lock()
	defer o.mu.Unlock()
	for i, w := range writes {
		w.onPrimary.op = nil
		if o.findLocked(w.OpID) == nil {
			w.onPrimary.op = &ops[i]
			o.byID[w.OpID] = &ops[i]
		}
	}
}

// isRepeated reports whether operationLog.begin has found an earlier attempt of w. It must not
// be called before begin.
func (w *Write) isRepeated() bool { return w.onPrimary.op == nil }

// beginOne is like begin for an operation that is not a write of a key. It returns
// the Write that must be passed to end, or nil if the ID is already in the log.
func (o *operationLog) beginOne(id uint64) *Write {
	w := &Write{OpID: id}
	o.begin(w.AsBatch())
	if w.isRepeated() {
		return nil
	}
	return w
}

// contains reports whether the operation ID is in the log.
func (o *operationLog) contains(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.findLocked(id) != nil
}

var errOutcomeUnknown = fmt.Errorf("%w: cannot determine whether the write was already applied",
	protocol.ErrUnavailable)

// mayHaveForgotten reports whether an operation is unknown, but may have been dropped
// from the full log.
func (o *operationLog) mayHaveForgotten(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.finished.len() == maxOperations && o.findLocked(id) == nil
}

// end records the results of the writes for which begin has added an operation. If
// a write was rejected before it got a version, its operation is removed from the
// log so that a retry can execute the write.
func (o *operationLog) end(writes []*Write) {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.now()
	for _, w := range writes {
		if !w.isRepeated() {
			o.endLocked(w.onPrimary.op, w, now)
		}
	}
}

func (o *operationLog) endLocked(op *operation, w *Write, now time.Duration) {
	op.version = w.version
	op.count = w.Count
	op.err = w.Err
	op.ended = true
	if op.done != nil {
		close(op.done)
	}
	rejected := w.Err == protocol.ErrWriteExpired || w.Err == protocol.ErrNotOwner || w.Err == protocol.ErrViewMismatch
	switch {
	case !rejected:
		o.finishLocked(result{id: w.OpID, version: op.version, count: op.count, at: now})
		if w.Err != nil || !op.replicatedVersion.IsZero() {
			o.byID[w.OpID] = op // The record in finished cannot hold these details.
		}
	case op.replicatedVersion.IsZero():
		delete(o.byID, w.OpID)
	default:
		o.finishLocked(result{id: w.OpID, version: op.replicatedVersion, at: now, replicated: true})
	}
}

// recordItem calls recordReplicated for each operation of an item, and reports whether
// the item is new to this node.
func (o *operationLog) recordItem(it *Item) bool {
	for _, id := range it.summed {
		o.recordReplicated(id, it.Entry.Order.Write)
	}
	return o.recordReplicated(it.OpID, it.Entry.Order.Write)
}

// recordReplicated records that a write was received from its primary with
// version v. It reports whether the operation or the version is new to this
// node.
func (o *operationLog) recordReplicated(id uint64, v version.Version) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	op := o.findLocked(id)
	switch {
	case op == nil:
		o.finishLocked(result{id: id, version: v, at: o.now(), replicated: true})
		return true
	case op.replicated && op.version.Compare(v) < 0:
		// The primary has reassigned the write a higher version.
		o.finishLocked(result{id: id, version: v, at: o.now(), replicated: true})
		return true
	case !op.replicated && op.replicatedVersion.Compare(v) < 0:
		// This node is also executing the write. Keep the replicated version in
		// case the local attempt is rejected.
		op.replicatedVersion = v
		return true
	default:
		return false
	}
}

// watch returns an operation and a channel that is closed when it ends. The channel
// is nil if the operation has already ended, and both results are nil if the ID is
// unknown.
func (o *operationLog) watch(id uint64) (*operation, <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.watchLocked(id)
}

func (o *operationLog) watchLocked(id uint64) (*operation, <-chan struct{}) {
	op := o.findLocked(id)
	if op == nil || op.ended {
		return op, nil
	}
	if op.done == nil {
		op.done = make(chan struct{})
	}
	return op, op.done
}

// addWaiter is like watch, but also counts the caller as a waiter, which keeps the write
// wanted; see Write.isUnwanted. The caller must decrement the operation's waiters when it is done.
func (o *operationLog) addWaiter(id uint64) (*operation, <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()
	op, done := o.watchLocked(id)
	if op != nil {
		op.waiters.Add(1)
	}
	return op, done
}

// await waits for the earlier attempt of the write w and copies that attempt's
// result to w. It reports whether this node received the attempt as a replica.
// If so, the other replicas may not have received the write.
func (o *operationLog) await(ctx context.Context, w *Write) (replicated bool) {
	op, done := o.addWaiter(w.OpID)
	if op == nil {
		w.Err = errOutcomeUnknown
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
	if w.Increment && op.replicated { // Only the primary has recorded the count.
		w.Err = errOutcomeUnknown
		return false
	}
	w.version = op.version
	w.Count = op.count
	w.Err = op.err
	return op.replicated
}
