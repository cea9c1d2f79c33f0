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

// operations holds a shard's recent operations, keyed by idempotency key.
//
// An operation is one logical write. The caller may send it several times,
// possibly to successive primaries, but it takes effect at most once. If it has
// taken effect, its entry has reached all write replicas, so the next primary
// has a record of it.
type operations struct {
	attempts map[uint64]*attempt // running and failed attempts
	records  map[uint64]opRecord
}

// An attempt is one execution of an operation on this member.
type attempt struct {
	epoch      uint64
	done       chan struct{} // closed once the outcome is set
	v          version.Version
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
	v         version.Version
	committed bool // whether the entry reached all write replicas
	at        time.Duration
}

// errInDoubt is returned when the outcome of a retried operation is unknown.
// The primary has a record of the operation, but no longer has the entry that
// the operation wrote, and cannot determine whether the entry was committed.
var errInDoubt = fmt.Errorf("%w: membership changed during the write; it may have been applied",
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
	sh.records[op] = t
	sh.scheduleSweep(t.at + operationTTL)
}

// lookupOp returns the record of an operation, if there is one.
func (sh *shard) lookupOp(op uint64) (t opRecord, ok bool) {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	t, ok = sh.records[op]
	return t, ok
}

// impliesCommitOf reports whether the existence of e proves that the key's
// preceding entry was committed. It does if both entries are from the same
// epoch and e is not a rollback. A key has one primary per epoch, and that
// primary commits or rolls back each entry before it writes the next.
func (e *entry) impliesCommitOf(before *entry) bool {
	return e.Stamp.Epoch == before.Stamp.Epoch && e.Flags&protocol.FlagRollback == 0
}

// recentOps returns as many operation records as fit in a transfer page. It
// prefers the newest, since those operations may still be retried. sh.mu must
// be held.
func (sh *shard) recentOps() (records []protocol.OpRecord) {
	ops := slices.SortedFunc(maps.Keys(sh.records), func(a, b uint64) int {
		return cmp.Compare(sh.records[b].at, sh.records[a].at)
	})
	for _, op := range ops[:min(len(ops), protocol.MaxBatchItems)] {
		r := sh.records[op]
		records = append(records, protocol.OpRecord{OpID: op, Version: r.v, Committed: r.committed})
	}
	return records
}

// sweepOperations removes the records and finished attempts that are older than
// operationTTL. sh.mu must be held.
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
