// Package replication implements the writes of Available caches.
//
// A write passes through three roles, which may be on the same node:
//
//   - The coordinator is the caller's node. It picks the primary, sends the write,
//     retries and fails over (coordinator.go, send.go, abort.go).
//   - The primary assigns a version, stores the write and waits for the replicas
//     (primary.go, conditional.go, deliver.go).
//   - A replica stores the write unless it holds a later version (replica.go).
//
// A Delete is a write of a tombstone. A Clear sets a watermark in each shard
// (clear.go). Loaded values are replicated in the background (fills.go).
package replication

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	viewRetryDelay = 20 * time.Millisecond // until views that differ are looked at again
	// maxReplyTime is what a reply may take on its way.
	maxReplyMargin = 100 * time.Millisecond
	// writeSign is after how long an owner that waits for others tells the sender of a
	// write that it is at it.
	progressDelay = 100 * time.Millisecond
	// settleAtOnce is how many keys of one request are settled at a time.
	maxConcurrentRepairs = 64
)

// A Writer brings writes to the owners of their keys, and stamps, decides and confirms
// those that come to this node as an owner.
type Writer struct {
	local      *local.Member
	store      *store.Store
	peers      *peer.Pool
	shards     *repair.Shards
	replicator *Replicator
	checkSize  func(value []byte) error // whether all members keep a value

	operations *operationLog
	forwarded  *operationLog // writes that were sent to this node and are not kept: told on once
	prepared   *preparedTable
	extensions deadlineExtensions
	abandoned  fence.Table

	// Confirmed is told of each write of this process that all owners have confirmed, if it is not nil, and how long
	// the value lives at least. 0: until it is written again.
	OnAcknowledged func(cache, key string, v version.Version, lifetime time.Duration)
}

// NewWriter returns a writer.
func NewWriter(member *local.Member, st *store.Store, peers *peer.Pool, shards *repair.Shards, replicator *Replicator, checkSize func(value []byte) error) *Writer {
	now := member.Clock.Elapsed
	return &Writer{
		local: member, store: st, peers: peers, shards: shards, replicator: replicator, checkSize: checkSize,
		operations: newOperationLog(now), forwarded: newOperationLog(now), prepared: newPreparedTable(now),
	}
}

// A Write is one key's Set or Delete on its way to an owner.
type Write struct {
	protocol.Write
	Borrowed bool // Value may change when the write has ended; any other never does

	deadline   uint64      // the clock until which an owner may stamp it for another node; 0: it is this node's
	senderGone func() bool // tells whether that node waits no more
	op         *operation  // while it is stamped here

	version      version.Version // the outcome, like err
	Err          error
	needsBackoff bool             // it is asked for again after a pause: its owner has another view than this node
	lateCount    int              // how often in a row an owner got it too late
	failedOwners map[uint64]error // owners that cannot be asked for this write, by incarnation
	single       [1]*Write
}

// NewWrite returns a Write for a request, with a new operation ID.
func NewWrite(req protocol.Write) *Write {
	req.OpID = newOperationID()
	return &Write{Write: req}
}

// Only returns a list of this write alone, which takes no memory of its own.
func (w *Write) AsBatch() []*Write {
	w.single[0] = w
	return w.single[:]
}

// End sets the outcome of a write that no Writer brings to its owner.
func (w *Write) SetResult(v version.Version, err error) { w.version, w.Err = v, err }

// Stamp returns the version that the write was given. It is zero while it has none.
func (w *Write) Version() version.Version { return w.version }

var errUnresponsive = errors.New("silent")

// newOperationID returns a random id for all attempts of one write.
func newOperationID() uint64 { return rand.Uint64() | 1 }

// Write brings writes to the first owners of their keys that can be reached,
// and sets their outcomes. It returns when all have one.
func (wr *Writer) Write(ctx context.Context, ns *store.Namespace, writes []*Write) {
	if wr.local.Ctx.Err() != nil {
		fail(writes, protocol.ErrClosed)
		return
	}
	if len(writes) == 0 {
		return
	}
	start := wr.local.Pauses.Instant()
	defer func() { wr.recordResults(ns, start, writes) }()
	defer wr.failClosed(writes)
	if err := wr.abortAbandoned(ctx, ns, writes); err != nil {
		fail(writes, err)
		return
	}
	if len(writes) == 1 && wr.tryExecuteLocal(ctx, ns, writes[0]) {
		return
	}
	limit := operationTTL + peer.MaxTransferTime(sizeOf(writes))
	ownersLost := time.Duration(-1) // since when no owner has taken some of them
	for pending := writes; ; {
		v := wr.local.View.Load()
		groups, early, lost := wr.groupByOwner(ns, v, pending)
		pending = append(wr.writeToEach(ctx, ns, groups), early...)
		if len(lost) == 0 {
			ownersLost = -1
		} else if ownersLost < 0 {
			ownersLost = wr.local.Clock.Elapsed()
		}
		if len(lost) > 0 && len(v.Target.Members) > 0 && wr.local.Clock.Elapsed()-ownersLost <= wr.local.Timeouts.Failover && wr.local.Ctx.Err() == nil {
			// Others will own the keys once it is known that the owners are dead.
			wr.local.AwaitViewChange(ctx, v)
			pending = append(pending, wr.resetFailures(lost)...)
		}
		if len(pending) == 0 {
			return
		}
		if slices.ContainsFunc(pending, func(w *Write) bool { return w.needsBackoff }) {
			task.Sleep(ctx, viewRetryDelay)
		}
		if err := ctx.Err(); err != nil {
			fail(pending, err)
			return
		}
		if wr.local.Clock.Elapsed()-start.Coarse > limit {
			fail(pending, fmt.Errorf("%w: the members do not agree on who owns the key", protocol.ErrUnavailable))
			return
		}
	}
}

func fail(writes []*Write, err error) {
	for _, w := range writes {
		w.Err = err
	}
}

// failClosed makes [ErrClosed] of what became of writes because this node was
// closed under them: all its connections are.
func (wr *Writer) failClosed(writes []*Write) {
	if wr.local.Ctx.Err() == nil {
		return
	}
	for _, w := range writes {
		if errors.Is(w.Err, protocol.ErrUnavailable) {
			w.Err = protocol.ErrClosed
		}
	}
}

// owned are writes by the owner that is to stamp them.
type writesByOwner = cluster.Batches[ring.Member, *Write]

// writeToEach is writeTo for several owners at once.
func (wr *Writer) writeToEach(ctx context.Context, ns *store.Namespace, groups writesByOwner) (retry []*Write) {
	if len(groups.All) == 1 {
		return wr.writeTo(ctx, ns, groups.All[0].To, groups.All[0].Items)
	}
	var wg sync.WaitGroup
	retries := make([][]*Write, len(groups.All))
	for i, g := range groups.All {
		wg.Go(func() { retries[i] = wr.writeTo(ctx, ns, g.To, g.Items) })
	}
	wg.Wait()
	return slices.Concat(retries...)
}

// groupByOwner sorts writes by the owner that is to stamp them: the first that
// has not failed them. A conditional write has only the first of all. Those that
// all owners in the view have failed are lost, and say why; if that was only
// because others own the key they are to be asked again.
func (wr *Writer) groupByOwner(ns *store.Namespace, v *cluster.View, writes []*Write) (groups writesByOwner, retry, lost []*Write) {
	var buf [4]ring.Member
	for _, w := range writes {
		owners := v.AppendMembers(buf[:0], v.Current, ring.ShardOf(ns.Keyspace, w.Key))
		if w.Cond {
			owners = owners[:min(1, len(owners))]
		}
		i := wr.pickOwner(owners, w)
		if i < 0 && w.resetIfAllRedirected(owners) {
			retry = append(retry, w)
			continue
		}
		if i < 0 {
			w.Err = unavailableError("no owner of the key takes the write", owners, w.failedOwners)
			lost = append(lost, w)
			continue
		}
		groups.Add(owners[i], w, 0)
	}
	return groups, retry, lost
}

// forgetFailures lets all owners be asked again for writes that none took, but for the owners
// that may have taken them without an answer: all owners may have died together, and others are about to
// take over. Writes that none takes because this node's own clock is wrong stay lost.
func (wr *Writer) resetFailures(writes []*Write) []*Write {
	if wr.local.Skew.Skewed() {
		writes = slices.DeleteFunc(writes, func(w *Write) bool { return errors.Is(w.Err, protocol.ErrClockSkew) })
	}
	for _, w := range writes {
		w.Err = nil
		maps.DeleteFunc(w.failedOwners, func(_ uint64, cause error) bool { return !errors.Is(cause, errUnresponsive) })
	}
	return writes
}

// onlyElsewhere reports whether all owners of a key said that others own it:
// they see a later table, and so will this node. They are then asked anew.
func (w *Write) resetIfAllRedirected(owners []ring.Member) bool {
	for _, m := range owners {
		if w.failedOwners[m.Incarnation] != protocol.ErrNotOwner {
			return false
		}
	}
	w.needsBackoff = len(owners) > 0
	w.failedOwners = nil
	return w.needsBackoff
}

// firstToAsk returns the first owner that has not failed a write, and that
// seems to be within reach if there is such a one: what is not sent to a silent
// owner cannot be applied by it later.
func (wr *Writer) pickOwner(owners []ring.Member, w *Write) int {
	first := -1
	for i, m := range owners {
		if w.failedOwners[m.Incarnation] != nil {
			continue
		}
		if m.Incarnation == wr.local.Incarnation || wr.peers.Healthy(m) {
			return i
		}
		if first < 0 {
			first = i
		}
	}
	return first
}

// unavailable is an error that says what no owner did, and why each did not.
func unavailableError(msg string, owners []ring.Member, failures map[uint64]error) error {
	err := fmt.Errorf("%w: %s", protocol.ErrUnavailable, msg)
	for _, m := range owners {
		if cause := failures[m.Incarnation]; errors.Is(cause, protocol.ErrClockSkew) {
			err = fmt.Errorf("%w; %s: %w", err, m, cause)
		} else {
			err = fmt.Errorf("%w; %s: %v", err, m, cause)
		}
	}
	return err
}

// avoid notes that an owner cannot be asked.
func (w *Write) markFailed(m ring.Member, cause error) {
	if w.failedOwners == nil {
		w.failedOwners = make(map[uint64]error)
	}
	w.failedOwners[m.Incarnation] = cause
}

// writeTo lets one owner stamp writes, and returns those for which another is
// to be asked.
func (wr *Writer) writeTo(ctx context.Context, ns *store.Namespace, owner ring.Member, writes []*Write) (retry []*Write) {
	if owner.Incarnation == wr.local.Incarnation {
		wr.execute(ctx, ns, writes)
		for _, w := range writes {
			switch w.Err {
			case protocol.ErrNotOwner:
				w.markFailed(owner, protocol.ErrNotOwner)
			case protocol.ErrViewMismatch:
				w.needsBackoff = true
			default:
				continue
			}
			w.Err = nil
			retry = append(retry, w)
		}
		return retry
	}
	for chunk := range chunks(writes) {
		retry = append(retry, wr.attempt(ctx, ns, owner, chunk)...)
	}
	return retry
}

// chunks cuts writes into requests of bounded size.
func chunks(writes []*Write) func(yield func([]*Write) bool) {
	return func(yield func([]*Write) bool) {
		for len(writes) > 0 {
			size, i := 0, 0
			for ; i < len(writes) && i < protocol.MaxBatchItems && (i == 0 || size+writes[i].size() <= protocol.MaxBatchBytes); i++ {
				size += writes[i].size()
			}
			if !yield(writes[:i]) {
				return
			}
			writes = writes[i:]
		}
	}
}

// size is about how much of a body a write takes.
func (w *Write) size() int { return 64 + len(w.Key) + len(w.Value) }

// sizeOf is about how much of a body several writes take.
func sizeOf(writes []*Write) (size int) {
	for _, w := range writes {
		size += w.size()
	}
	return size
}

// ServeWrite stamps writes for a peer.
func (wr *Writer) ServeWrite(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	r, cache, until, count := protocol.ReadWrites(req.Body)
	all, writes := make([]Write, count), make([]*Write, count)
	for i := range all {
		all[i].Read(&r)
		writes[i] = &all[i]
	}
	if r.End() != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := wr.store.NamespaceForRequest(string(cache))
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	// 1. The sender gave up on this node and asked another owner; what that one wrote was
	// overwritten since. 2. This node goes on, with the frame from before. It must not apply it
	// then. A write that it applied earlier it knows by its id, and answers for.
	known := slices.ContainsFunc(writes, func(w *Write) bool { return wr.operations.contains(w.OpID) })
	if wr.local.HLC.Read() > until && !peer.IsFromCallsConn(ctx) && !known && len(writes) > 0 {
		until = max(until, wr.requestExtension(ctx, writes[0].OpID, progress))
	}
	late := wr.local.HLC.Read() > until
	senderGone := func() bool { return ctx.Err() != nil }
	defer scheduleProgress(progress)()
	v := wr.local.View.Load()
	var accepted []*Write
	for _, w := range writes {
		switch tooLarge := wr.checkSize(w.Value); {
		case tooLarge != nil:
			w.Err = tooLarge // its sender knows other members
		case late && !wr.operations.contains(w.OpID):
			w.Err = protocol.ErrWriteExpired
		case !v.Owns(wr.local.Incarnation, ring.ShardOf(ns.Keyspace, w.Key)):
			w.Err = protocol.ErrNotOwner
		case w.Cond && req.Fields.Digest != v.Digest && !wr.operations.contains(w.OpID):
			// 1. This node was cut off or paused, and sees itself alone. 2. The others have
			// another first owner by now. 3. A member still asks this one. Both would decide.
			w.Err = protocol.ErrViewMismatch
		default:
			w.deadline, w.senderGone = until, senderGone
			accepted = append(accepted, w)
		}
	}
	execCtx, cancel := wr.executionContext(ctx, len(req.Body))
	defer cancel()
	wr.execute(execCtx, ns, accepted)
	return wr.writeReply(writes)
}

// late reports whether the node that sent a write may have asked another owner
// to stamp it.
func (w *Write) pastDeadline(now uint64) bool { return w.deadline != 0 && now > w.deadline }

// abandoned reports whether the node that sent a write has stopped waiting for it,
// and may have started a later write of the key without aborting this write.
func (w *Write) abandoned(now uint64) bool {
	return w.pastDeadline(now) && w.senderGone() && w.op.waiters.Load() == 0
}

// stamping returns the context of writes, of some size, that are stamped for a peer: a broken
// connection does not end them, for the peer asks again, and they end early
// enough for the reply to be there before the peer's caller gives up.
func (wr *Writer) executionContext(ctx context.Context, size int) (context.Context, context.CancelFunc) {
	timeout := operationTTL + peer.MaxTransferTime(size)
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout-min(timeout/8, maxReplyMargin))
	stop := context.AfterFunc(wr.local.Ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// forSender returns an error as another member is told it. The time that ended here is not that of its caller, which still waits.
func (wr *Writer) remoteError(err error) error {
	if err == context.DeadlineExceeded || err == context.Canceled {
		return fmt.Errorf("%w: %s was not done in time: %w", protocol.ErrUnavailable, wr.local.Name, err)
	}
	return err
}

func (wr *Writer) writeReply(writes []*Write) mux.Reply {
	outcomes := make([]protocol.WriteOutcome, 0, 1)
	for _, w := range writes {
		outcomes = append(outcomes, protocol.WriteOutcome{Kind: protocol.OutcomeOf(w.Err), Version: w.version, Err: wr.remoteError(w.Err)})
	}
	return mux.Reply{Body: protocol.EncodeOutcomes(outcomes)}
}

// tellSoon tells the sender of a write that the owner is working on it, unless
// stop is called first.
func scheduleProgress(progress func(mux.Reply) bool) (stop func() bool) {
	return time.AfterFunc(progressDelay, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }).Stop
}
