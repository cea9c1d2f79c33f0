package linear

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// operations holds a shard's recent operations, keyed by idempotency key.
//
// An operation is one logical write. The caller may send it several times,
// possibly to successive primaries, but it takes effect at most once. If it has
// taken effect, its entry has reached all write replicas, so the next primary
// has a record of it.
type operations struct {
	attempts map[uint64]*attempt // running and failed attempts
	records  map[uint64]opRecord
	// forgottenAt is the local time of the newest record or failed attempt that
	// has been removed, or 0 if none has. It is negative if a previous owner
	// removed the record before this process started.
	forgottenAt time.Duration
}

// mayHaveForgotten reports whether the outcome of an operation that was first
// sent at the given local time may have been removed. Executing the operation
// could then apply it twice. The shard's mu must be held.
func (o *operations) mayHaveForgotten(sent time.Duration) bool {
	return o.forgottenAt != 0 && sent <= o.forgottenAt
}

// markForgotten records the removal of an outcome that was stored at the given
// local time. The shard's mu must be held.
func (o *operations) markForgotten(at time.Duration) {
	if !o.mayHaveForgotten(at) {
		o.forgottenAt = cmp.Or(at, 1)
	}
}

// forgetOp removes the record and the finished attempt of an operation. The
// shard's mu must be held.
func (o *operations) forgetOp(op uint64) {
	if t, ok := o.records[op]; ok {
		o.markForgotten(t.at)
		if delete(o.records, op); len(o.records) == 0 {
			o.records = nil // An empty map would keep its memory.
		}
	}
	if a := o.attempts[op]; a != nil && !a.running() {
		o.markForgotten(a.finishedAt)
		o.removeAttempt(op)
	}
}

// removeAttempt removes the attempt of an operation. The shard's mu must be
// held.
func (o *operations) removeAttempt(op uint64) {
	if delete(o.attempts, op); len(o.attempts) == 0 {
		o.attempts = nil
	}
}

// An outcome is the result of a successful write.
type outcome struct {
	version version.Version
	count   replication.Count // set if the written value is an integer
}

// outcome returns the result of the write that created e. It depends only on the entry,
// so a replica can answer the retry of an increment after a failover.
func (e *entry) outcome() outcome {
	o := outcome{version: e.Stamp.Version}
	if n, ok := protocol.ParseCounter(e.CodecID, e.Value); ok {
		o.count = replication.Count{Value: n, Expires: e.expires}
	}
	return o
}

// An attempt is one execution of an operation on this member.
type attempt struct {
	epoch      uint64
	done       chan struct{} // closed once the outcome is set
	v          outcome
	err        error
	finishedAt time.Duration
}

// running reports whether the attempt is still in progress.
func (a *attempt) running() bool {
	select {
	case <-a.done:
		return false
	default:
		return true
	}
}

// beginAttempt registers a new attempt to execute q. sh.mu must be held.
func (sh *shard) beginAttempt(q *protocol.LinearWrite) *attempt {
	if sh.attempts == nil {
		sh.attempts = make(map[uint64]*attempt)
	}
	a := &attempt{epoch: q.Epoch, done: make(chan struct{})}
	sh.attempts[q.OpID] = a
	return a
}

// An opRecord records that this member has received the entry written by an
// operation. This alone does not prove that the operation took effect, because
// the next primary may have continued without the entry.
type opRecord struct {
	v         outcome
	committed bool // whether the entry reached all write replicas
	at        time.Duration
}

// errInDoubt is returned when the outcome of a retried operation is unknown.
// The primary has a record of the operation, but no longer has the entry that
// the operation wrote, and cannot determine whether the entry was committed.
var errInDoubt = fmt.Errorf("%w: membership changed during the write; it may have been applied",
	protocol.ErrUnavailable)

// errForgotten is returned for a retried operation that is older than the
// primary's history.
var errForgotten = fmt.Errorf("%w: outcome of the write is no longer known; it may have been applied",
	protocol.ErrUnavailable)

// recordOp stores a record of an operation, unless the operation is already
// recorded as committed. sh.mu must be held.
func (sh *shard) recordOp(op uint64, t opRecord) {
	if op == 0 || sh.records[op].committed {
		return
	}
	if sh.records == nil {
		sh.records = make(map[uint64]opRecord)
	}
	if _, ok := sh.records[op]; !ok {
		sh.history.operations.push(historyItem{shard: sh, op: op, expires: t.at + operationTTL, bytes: recordBytes})
	}
	sh.records[op] = t
}

// lookupOp returns the record of q's operation if the operation has been
// committed, or the zero value if it has not been executed. It returns an error
// if neither is certain.
func (sh *shard) lookupOp(q *protocol.LinearWrite) (opRecord, error) {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	t, seen := sh.records[q.OpID]
	switch {
	case seen && !t.committed:
		return t, errInDoubt
	case !seen && q.Age != 0 && !isRepeatable(q) && sh.mayHaveForgotten(q.Sent-q.Age):
		return t, errForgotten
	}
	return t, nil
}

// isRepeatable reports whether executing q twice is harmless. An abort stores
// nothing, and a loaded value is stored only while its load is in flight.
func isRepeatable(q *protocol.LinearWrite) bool { return q.LoadID != 0 || q.LoadErr != nil }

// impliesCommitOf reports whether the existence of e proves that the key's
// preceding entry was committed. It does if both entries are from the same
// epoch and e is not a rollback. A key has one primary per epoch, and that
// primary commits or rolls back each entry before it writes the next.
func (e *entry) impliesCommitOf(before *entry) bool {
	return e.Stamp.Epoch == before.Stamp.Epoch && e.Flags&protocol.FlagRollback == 0
}

// addHistory adds the shard's history to the last page of a transfer. It adds
// as many operation records as fit, newest first, because recent
// operations may still be retried. sh.mu must be held.
func (sh *shard) addHistory(page *protocol.ShardPage, now time.Duration) {
	ops := slices.SortedFunc(maps.Keys(sh.records), func(a, b uint64) int {
		return cmp.Compare(sh.records[b].at, sh.records[a].at)
	})
	sent := operations{forgottenAt: sh.forgottenAt}
	for i, op := range ops {
		r := sh.records[op]
		if i == protocol.MaxBatchItems {
			sent.markForgotten(r.at)
			break
		}
		page.OpRecords = append(page.OpRecords, protocol.OpRecord{
			OpID: op, Version: r.v.version, Committed: r.committed, Counter: r.v.count.ToWire(now),
		})
	}
	if sent.forgottenAt != 0 {
		page.ForgottenAge = max(now-sent.forgottenAt, 1)
	}
	page.MaxTimestamp = sh.maxVersionTime
}

// applyHistory stores the history that addHistory added to a page. sh.mu must
// be held.
func (sh *shard) applyHistory(page *protocol.ShardPage, now time.Duration) {
	for _, t := range page.OpRecords {
		v := outcome{t.Version, replication.CountOf(t.Counter, now)}
		sh.recordOp(t.OpID, opRecord{v: v, committed: t.Committed, at: now})
	}
	if age := page.ForgottenAge; age != 0 {
		sh.markForgotten(now - age + maxDrift(age))
	}
	sh.maxVersionTime = max(sh.maxVersionTime, page.MaxTimestamp)
}
