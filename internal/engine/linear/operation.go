package linear

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// operations are the latest of a shard, by id.
//
// An operation is a write that a caller asks for, once or more, and perhaps of one primary after the other. It takes
// place once at most: then all holders got its cell, so the next primary has a trace of it.
type operations struct {
	attempts map[uint64]*attempt // those that run, and those that failed
	traces   map[uint64]trace
}

// An attempt carries an operation out at this member.
type attempt struct {
	epoch uint64
	ended chan struct{} // closed when the rest is known
	v     version.Version
	err   error
	at    time.Duration
}

// runs reports whether it has no outcome yet.
func (a *attempt) runs() bool {
	select {
	case <-a.ended:
		return false
	default:
		return true
	}
}

// begin notes that an operation is carried out here. The caller holds mu.
func (sh *shard) begin(q *protocol.Change) *attempt {
	if sh.attempts == nil {
		sh.attempts = make(map[uint64]*attempt)
	}
	a := &attempt{epoch: q.Epoch, ended: make(chan struct{})}
	sh.attempts[q.Op] = a
	return a
}

// A trace says that the cell of an operation has come to this member. That alone is no proof that the operation took
// place: the next primary may have gone on without it.
type trace struct {
	v    version.Version
	done bool // all holders got the cell
	at   time.Duration
}

// errInDoubt is the outcome of an operation of which the primary has a trace, but neither the cell nor a proof.
var errInDoubt = fmt.Errorf("%w: the members changed during a write, which may have been applied", protocol.ErrUnavailable)

// remember keeps a trace of an operation, unless it is known to be done. The caller holds mu.
func (sh *shard) remember(op uint64, t trace) {
	if op == 0 || sh.traces[op].done {
		return
	}
	if sh.traces == nil {
		sh.traces = make(map[uint64]trace)
	}
	sh.traces[op] = t
	sh.wake(t.at + operationTime)
}

// traceOf returns the trace of an operation.
func (sh *shard) traceOf(op uint64) (t trace, ok bool) {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	t, ok = sh.traces[op]
	return t, ok
}

// confirms reports whether a cell proves that all holders got the one before it. A primary goes on with a key only after
// that, or to undo the write; and an epoch has one primary.
func (c *cell) confirms(before *cell) bool {
	return c.Stamp.Epoch == before.Stamp.Epoch && c.Flags&protocol.FlagBack == 0
}

// latestTraces returns as many traces as fit a page: the latest operations are those that may be tried again. The caller
// holds mu.
func (sh *shard) latestTraces() (traces []protocol.Trace) {
	ops := slices.SortedFunc(maps.Keys(sh.traces), func(a, b uint64) int { return cmp.Compare(sh.traces[b].at, sh.traces[a].at) })
	for _, op := range ops[:min(len(ops), protocol.MaxBatchItems)] {
		traces = append(traces, protocol.Trace{Op: op, V: sh.traces[op].v, Done: sh.traces[op].done})
	}
	return traces
}

// sweepOperations forgets the operations that no caller tries any more. The caller holds mu.
func (sh *shard) sweepOperations(now time.Duration) {
	over := func(at time.Duration) bool {
		if now >= at+operationTime {
			return true
		}
		sh.wake(at + operationTime)
		return false
	}
	maps.DeleteFunc(sh.traces, func(_ uint64, t trace) bool { return over(t.at) })
	maps.DeleteFunc(sh.attempts, func(_ uint64, a *attempt) bool { return !a.runs() && over(a.at) })
}
