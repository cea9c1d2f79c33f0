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
	records  map[uint64]opRecord
}

// An attempt carries an operation out at this member.
type attempt struct {
	epoch      uint64
	done       chan struct{} // closed when the rest is known
	v          version.Version
	err        error
	finishedAt time.Duration
}

// runs reports whether it has no outcome yet.
func (a *attempt) running() bool {
	select {
	case <-a.done:
		return false
	default:
		return true
	}
}

// begin notes that an operation is carried out here. The caller holds mu.
func (sh *shard) beginAttempt(q *protocol.LinearWrite) *attempt {
	if sh.attempts == nil {
		sh.attempts = make(map[uint64]*attempt)
	}
	a := &attempt{epoch: q.Epoch, done: make(chan struct{})}
	sh.attempts[q.OpID] = a
	return a
}

// A trace says that the cell of an operation has come to this member. That alone is no proof that the operation took
// place: the next primary may have gone on without it.
type opRecord struct {
	v         version.Version
	committed bool // all holders got the cell
	at        time.Duration
}

// errInDoubt is the outcome of an operation of which the primary has a trace, but neither the cell nor a proof.
var errInDoubt = fmt.Errorf("%w: the members changed during a write, which may have been applied", protocol.ErrUnavailable)

// remember keeps a trace of an operation, unless it is known to be done. The caller holds mu.
func (sh *shard) recordOp(op uint64, t opRecord) {
	if op == 0 || sh.records[op].committed {
		return
	}
	if sh.records == nil {
		sh.records = make(map[uint64]opRecord)
	}
	sh.records[op] = t
	sh.scheduleSweep(t.at + operationTTL)
}

// traceOf returns the trace of an operation.
func (sh *shard) lookupOp(op uint64) (t opRecord, ok bool) {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	t, ok = sh.records[op]
	return t, ok
}

// confirms reports whether a cell proves that all holders got the one before it. A primary goes on with a key only after
// that, or to undo the write; and an epoch has one primary.
func (e *entry) impliesCommitOf(before *entry) bool {
	return e.Stamp.Epoch == before.Stamp.Epoch && e.Flags&protocol.FlagRollback == 0
}

// latestTraces returns as many traces as fit a page: the latest operations are those that may be tried again. The caller
// holds mu.
func (sh *shard) recentOps() (traces []protocol.OpRecord) {
	ops := slices.SortedFunc(maps.Keys(sh.records), func(a, b uint64) int { return cmp.Compare(sh.records[b].at, sh.records[a].at) })
	for _, op := range ops[:min(len(ops), protocol.MaxBatchItems)] {
		traces = append(traces, protocol.OpRecord{OpID: op, Version: sh.records[op].v, Committed: sh.records[op].committed})
	}
	return traces
}

// sweepOperations forgets the operations that no caller tries any more. The caller holds mu.
func (sh *shard) sweepOperations(now time.Duration) {
	expired := func(at time.Duration) bool {
		if now >= at+operationTTL {
			return true
		}
		sh.scheduleSweep(at + operationTTL)
		return false
	}
	maps.DeleteFunc(sh.records, func(_ uint64, t opRecord) bool { return expired(t.at) })
	maps.DeleteFunc(sh.attempts, func(_ uint64, a *attempt) bool { return !a.running() && expired(a.finishedAt) })
}
