package replication

import (
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/primary"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A batch is a sequence of conditional writes of one key that share a turn, a prepare
// round and an entry. Increments join a batch while it waits for its turn. Any other
// conditional write is a batch of one. See "Summed increments" in docs/design/writes.md.
type batch struct {
	batchKey
	// first is the request that opened the batch. It provides the condition, the turn,
	// and the operation ID under which the batch is prepared.
	first protocol.Write
	// view is the view in which the primary has brought its entry up to date.
	view *cluster.View

	// cancel and done are set only for increments that have had to wait.
	cancel context.CancelCauseFunc
	done   chan struct{} // closed when the results are set

	// mu also guards the results of the writes. It is held during the commit, so a write
	// that leaves has either been counted or never will be.
	mu     sync.Mutex
	writes []*Write // in order of arrival, without the writes that have left; never empty
	sealed bool     // whether it is too late to join
}

// A batchKey identifies the increments that may share a batch.
type batchKey struct {
	preparedKey
	pauses uint64 // number of process pauses before the writes arrived
	async  bool   // see protocol.Write.Async
}

// A batchTable holds the latest unfinished batch of increments of each key.
type batchTable struct {
	mu     sync.Mutex
	latest map[batchKey]*batch
}

// awaitSum implements [primary.AwaitSum].
func (x *execution) awaitSum(ctx context.Context) primary.Result {
	wr := x.wr
	w := x.writes[0]
	key := x.condition.batch.batchKey
	b := wr.joinBatch(ctx, key, w)
	if b == nil {
		w.Err = protocol.ErrClosed
		return primary.Failed
	}
	select {
	case <-b.done:
	case <-ctx.Done():
		select {
		case <-b.done: // Prefer the result.
		default:
			wr.leaveBatch(b, w, ctx.Err())
		}
	}
	return primary.OK
}

// joinBatch adds an increment to the waiting batch of its key, or starts a batch. The
// batch has its own goroutine, because it may outlast any one of its increments.
// joinBatch returns nil if the node is closed.
func (wr *Writer) joinBatch(ctx context.Context, key batchKey, w *Write) *batch {
	t := &wr.batches
	t.mu.Lock()
	defer t.mu.Unlock()
	if b := t.latest[key]; b != nil && b.add(w) {
		return b
	}
	b := &batch{batchKey: key, first: w.Write, writes: []*Write{w}, done: make(chan struct{})}
	ctx, b.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	if !wr.local.Go(func(context.Context) {
		task.GrowStack()
		defer close(b.done)
		defer b.cancel(nil)
		x := wr.newExecution(primary.Summed, key.ns, nil)
		x.condition = &condition{batch: b}
		x.drive(causeContext{ctx})
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.latest[key] == b {
			delete(t.latest, key)
		}
	}) {
		return nil
	}
	t.latest[key] = b
	return b
}

// A causeContext reports the cause of its cancellation as its error. A batch thereby
// ends with the context error of its last increment.
type causeContext struct{ context.Context }

func (c causeContext) Err() error { return context.Cause(c.Context) }

func (b *batch) cacheKey() protocol.CacheKey { return protocol.CacheKey{Cache: b.ns.Name, Key: b.key} }

// fail sets the error of all writes, unless err is nil or each write has its own error.
func (b *batch) fail(err error) {
	if err != nil && err != errAllFailed {
		b.mu.Lock()
		defer b.mu.Unlock()
		Fail(b.writes, err)
	}
}

// add appends w to b, unless b is sealed or full.
func (b *batch) add(w *Write) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.sealed || len(b.writes) == protocol.MaxCombined {
		return false
	}
	b.writes = append(b.writes, w)
	return true
}

func (b *batch) seal() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sealed = true
}

// leaveBatch sets the result of an increment whose context has ended with err. The last
// increment cancels its batch and waits for the result. Any other increment leaves the
// batch running.
func (wr *Writer) leaveBatch(b *batch, w *Write, err error) {
	b.mu.Lock()
	if len(b.writes) == 1 {
		b.sealed = true
		b.mu.Unlock()
		b.cancel(err)
		<-b.done
		return
	}
	b.writes = slices.DeleteFunc(b.writes, func(other *Write) bool { return other == w })
	b.mu.Unlock()
	if w.version.IsZero() {
		w.Err = err
	} else if replicas := wr.otherReplicas(nil, b.ns, b.key); len(replicas) > 0 {
		w.Err = &protocol.PartialWriteError{Missing: replicas, Err: err}
		wr.replicator.countPartial(1, err)
	}
}

// evaluateLocked applies the writes of b in order, starting from the entry old, and
// returns the resulting entry without an Order. It skips the writes that fail or have
// become unwanted, and sets their errors. If no write is left, it returns errAllFailed.
func (wr *Writer) evaluateLocked(b *batch, old *protocol.Entry) (protocol.Entry, error) {
	e := *old
	exists := !old.Version().IsZero()
	err := errAllFailed
	now := wr.local.HLC.Read()
	for _, w := range b.writes {
		var next protocol.Entry
		if w.isUnwanted(now) {
			w.Err = errAborted
		} else {
			next, w.Err = wr.successor(w, &e, exists)
			if w.Err == nil {
				e = next
				exists = true
				err = nil
				if w.Increment {
					w.Count.Value, _ = protocol.ParseCounter(e.CodecID, e.Value)
					w.Count.Expires = e.FreshUntil()
				}
			}
		}
	}
	return e, err
}
