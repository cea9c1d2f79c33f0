package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// The first owner of the view alone decides conditional writes. It asks the other owners whether
// they agree that it is the first and whether they hold nothing later than the base. An owner
// that agrees stages the version to come, so that a write stamped elsewhere meanwhile goes past
// it. Then the write is committed as any other is.

const (
	preparedTTL       = 10 * time.Second // a stage that was not committed is forgotten after that
	maxPrepared       = 1 << 14
	prepareTimeout    = time.Second
	prepareRetryDelay = 20 * time.Millisecond // between two attempts to have a write confirmed
)

// stages are the conditional writes that this node was asked to confirm, by
// key, and the turns of those that it decides itself.
type preparedTable struct {
	now func() time.Duration

	mu       sync.Mutex
	writes   map[preparedKey]preparedWrite // guarded by mu
	keyLocks map[preparedKey]chan struct{} // guarded by mu; closed when the turn is over
}

// A stageKey names the key of a write. It holds the space, which keeps its id then.
type preparedKey struct {
	ns  *store.Namespace
	key string
}

type preparedWrite struct {
	opID    uint64
	version version.Version // the version to come
	expires time.Duration
}

func newPreparedTable(now func() time.Duration) *preparedTable {
	return &preparedTable{now: now, writes: make(map[preparedKey]preparedWrite), keyLocks: make(map[preparedKey]chan struct{})}
}

// turn waits until no other conditional write of the key is being decided
// here. The caller ends its turn with the function returned.
func (s *preparedTable) lockKey(ctx context.Context, key preparedKey) (unlock func(), err error) {
	for {
		s.mu.Lock()
		other := s.keyLocks[key]
		if other == nil {
			released := make(chan struct{})
			s.keyLocks[key] = released
			s.mu.Unlock()
			return func() {
				s.mu.Lock()
				delete(s.keyLocks, key)
				s.mu.Unlock()
				close(released)
			}, nil
		}
		s.mu.Unlock()
		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// put stages a version in place of any other: the key's first owner decides
// one write after the other, so an earlier one is over. It returns false when
// too many are staged.
func (s *preparedTable) put(key preparedKey, st preparedWrite) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	if len(s.writes) >= maxPrepared {
		for k, old := range s.writes {
			if old.expires <= now {
				delete(s.writes, k)
			}
		}
		if len(s.writes) >= maxPrepared {
			return false
		}
	}
	st.expires = now + preparedTTL
	s.writes[key] = st
	return true
}

// bars returns the staged version that an entry must go past, if there is one
// above it that is not its own. What the key's first owner has stamped itself
// need not: it knew of that when it decided.
func (s *preparedTable) blocks(key preparedKey, op uint64, e *protocol.Entry) (version.Version, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.writes) == 0 {
		return version.Version{}, false
	}
	st, ok := s.writes[key]
	if !ok || st.expires <= s.now() || st.opID == op || st.version.Incarnation == e.Order.Write.Incarnation || !e.Order.IsWrite() || e.Order.Write.Compare(st.version) > 0 {
		return version.Version{}, false
	}
	return st.version, true
}

// open reports whether another write that this node has confirmed may still come. A node that
// becomes the first owner decides after it.
//
//  1. The first owner decides a write, and the next one confirms it. 2. The first leaves, and
//     the next one is the first by its own table. 3. It decides another write by the same value,
//     and the first one comes.
//
// When a decider was not heard from for prepareTime, nothing comes from it any more.
func (s *preparedTable) hasPending(key preparedKey, op uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	st, ok := s.writes[key]
	return ok && st.opID != op && st.expires-preparedTTL+prepareTimeout > s.now()
}

// end forgets what an operation staged.
func (s *preparedTable) remove(key preparedKey, op uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if st, ok := s.writes[key]; ok && st.opID == op {
		delete(s.writes, key)
	}
}

// applyStaged is store.Apply for what a stamper sent: a write below a version
// that is staged has to go past it.
func (wr *Writer) applyUnlessBlocked(ns *store.Namespace, key string, op uint64, e protocol.Entry) (held store.KeyVersion, applied bool, err error) {
	k := preparedKey{ns, key}
	if minVersion, ok := wr.prepared.blocks(k, op, &e); ok {
		return store.KeyVersion{Order: version.OfWrite(minVersion)}, false, nil
	}
	held, applied, err = wr.store.Apply(ns, key, e, store.FromRequest)
	if op != 0 {
		wr.prepared.remove(k, op)
	}
	return held, applied, err
}

// stampConditional decides a conditional write and brings it to all owners.
func (wr *Writer) executeConditional(ctx context.Context, ns *store.Namespace, w *Write) {
	shard := ring.ShardOf(ns.Keyspace, w.Key)
	pauses := wr.local.Pauses.Check()
	key := preparedKey{ns, w.Key}
	unlock, err := wr.prepared.lockKey(ctx, key)
	if err != nil {
		w.Err = err
		return
	}
	defer unlock()
	if !wr.shards.ReadRepair(ctx, ns, w.Key, shard) && ctx.Err() != nil {
		w.Err = ctx.Err()
		return
	}
	if wr.local.View.Load().ReplicaIndex(wr.local.Incarnation, shard) != 0 {
		w.Err = protocol.ErrNotOwner
		return
	}
	for wr.prepared.hasPending(key, w.OpID) && ctx.Err() == nil {
		task.Sleep(ctx, peer.MinBusyBackoff)
	}
	w.Err = wr.evaluateAndCommit(ctx, ns, w, pauses)
}

var (
	// errBehind says that another owner holds something later than this node.
	errStaleBase = fmt.Errorf("%w: another owner holds a later version", protocol.ErrConflict)
	// errForgotten says that this node shows nothing of the key, which another owner may show.
	errKeyMissing = fmt.Errorf("%w: the key is not held any more", protocol.ErrConflict)
	// errChanged says that what this node holds of a key is not what it was when
	// the condition was looked at.
	errConcurrentWrite = errors.New("peercache: the key was written meanwhile")
)

// decide looks at a write's condition and commits it, unless this process was
// stopped since there were so many pauses. The condition is about the key's
// value, or that there is none, and not about how that came to be: when the key
// was written meanwhile the condition is looked at again.
//
//  1. A key is absent, and is to be written if it is. 2. It is deleted, while
//     the other owners are asked. 3. It is still absent.
func (wr *Writer) evaluateAndCommit(ctx context.Context, ns *store.Namespace, w *Write, pauses uint64) error {
	for repaired, round := false, 0; ; round++ {
		if round > maxReassignments {
			task.Sleep(ctx, peer.MinBusyBackoff)
		}
		clock := wr.local.HLC.Read()
		base, err := wr.tryCommit(ctx, ns, w, pauses)
		stale := errors.Is(err, errStaleBase)
		if errors.Is(err, protocol.ErrClockSkew) && wr.local.HLC.Read() < clock {
			continue // it was ahead, and has been set right
		}
		switch {
		case ctx.Err() != nil && (stale || err == errConcurrentWrite):
			return ctx.Err()
		case err == errConcurrentWrite:
		case err == errKeyMissing && !repaired && wr.shards.RecoverKey(ctx, ns, w.Key):
			repaired = true
		case !stale:
			return err
		case wr.store.CurrentVersion(ns, w.Key).Order != base: // what the other owner holds has come here by now
		case !repaired:
			// Something did not reach this node, a copy of a load say. The condition
			// may be about that.
			wr.shards.CopyFromCoOwners(ctx, ns, w.Key, true)
			repaired = true
		default:
			return err
		}
	}
}

// decideOnce is decide for what this node holds of the key at the moment. base
// is the order of that.
func (wr *Writer) tryCommit(ctx context.Context, ns *store.Namespace, w *Write, pauses uint64) (base version.Order, err error) {
	var e protocol.Entry
	wr.initEntry(&e, w)
	base, ok := wr.meetsCondition(ns, w, &e)
	if !ok && w.Base.Compare(base.Load) > 0 {
		return base, errStaleBase
	}
	if !ok {
		if _, found := wr.store.Peek(ns, w.Key); !found {
			return base, errKeyMissing
		}
		return base, protocol.ErrConflict
	}
	wr.local.AwaitTimestamp(ctx, base.Latest())
	ver := wr.local.HLC.Next()
	e.Order = version.OfWrite(ver)
	if err := wr.prepare(ctx, ns, w, base, ver); err != nil {
		return base, err
	}
	if wr.local.Pauses.Check() != pauses {
		return base, protocol.ErrViewMismatch // the others confirmed it a while ago, and decide by themselves since
	}
	if w.abandoned(wr.local.HLC.Read()) {
		return base, errAborted
	}
	// A plain write may have come since the condition was looked at.
	held, applied, err := wr.store.CompareAndApply(ns, w.Key, e, store.FromRequest, &base)
	if err != nil {
		return base, err
	}
	if !applied {
		if !wr.local.HLC.ObserveTimestamp(held.Order.Latest()) && held.Order == base {
			return base, wr.local.ClockSkewError(wr.local.OriginOf(held.Order), held.Order.Latest())
		}
		return base, errConcurrentWrite
	}
	w.version = ver
	seq := wr.store.Vectors.NextSeq(ring.ShardOf(ns.Keyspace, w.Key))
	return base, wr.replicator.Replicate(ctx, []Item{{Namespace: ns, Key: w.Key, OpID: w.OpID, Seq: seq, Entry: e}}).ErrorOf(0)
}

// meetsCondition reports whether the key's version is the write's base, and
// the order of what is held. With KeepTTL, e gets the expiry of that.
func (wr *Writer) meetsCondition(ns *store.Namespace, w *Write, e *protocol.Entry) (base version.Order, ok bool) {
	// The order comes first: what is written between the two looks counts for the
	// condition, or makes the order differ when the write is applied.
	base = wr.store.CurrentVersion(ns, w.Key).Order
	old, held := wr.store.Peek(ns, w.Key)
	if held && old.IsValue() {
		if w.KeepTTL {
			e.SetExpiry(wr.local.Clock.Elapsed(), old.HardExpiry(), w.Idle)
		}
		return old.Order, old.Version() == w.Base
	}
	// Absent: deleted, expired, remembered as absent, or never there.
	return base, w.Base.IsZero()
}

// prepare asks the other owners to confirm a conditional write. It fails with
// ErrConflict when one holds something later than the base, with ErrEarly when
// one sees another first owner, and with ErrUnavailable when one may be living
// and does not answer.
func (wr *Writer) prepare(ctx context.Context, ns *store.Namespace, w *Write, base version.Order, ver version.Version) error {
	var wg sync.WaitGroup
	replicas := wr.local.View.Load().WriteReplicas(ring.ShardOf(ns.Keyspace, w.Key))
	replicas = slices.DeleteFunc(replicas, func(m ring.Member) bool { return m.Incarnation == wr.local.Incarnation })
	errs := make([]error, len(replicas))
	body := protocol.EncodePrepare(protocol.Prepare{Cache: ns.Name, Key: w.Key, OpID: w.OpID, Base: base, Version: ver})
	for i, m := range replicas {
		wg.Go(func() { errs[i] = wr.prepareAt(ctx, m, body, ver) })
	}
	wg.Wait()
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

func (wr *Writer) prepareAt(ctx context.Context, m ring.Member, body []byte, ver version.Version) error {
	for start := wr.local.Clock.Elapsed(); ; {
		if _, alive := wr.local.View.Load().Find(m.Incarnation); !alive {
			return nil
		}
		attempt, cancel := context.WithTimeout(ctx, prepareTimeout)
		reply, err := wr.peers.Call(attempt, m, mux.Request{Op: protocol.OpPrepare, Body: body}, nil)
		cancel()
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			return nil
		case err == nil && reply.Code == protocol.ReplyNotOwner:
			return protocol.ErrViewMismatch
		case err == nil:
			r := wire.NewReader(reply.Body)
			if e := protocol.ReadError(&r); errors.Is(e, protocol.ErrConflict) {
				return errStaleBase
			} else if errors.Is(e, protocol.ErrClockSkew) && wr.local.ShouldRetryTimestamp(ver.Time, reply.Fields.Clock, start) {
				break // it comes again
			} else if e != nil {
				return e
			}
			return fmt.Errorf("%w: %s does not confirm: %s", protocol.ErrUnavailable, m, protocol.ReplyText(reply.Code))
		case peer.IsGone(err):
			return nil
		case wr.local.Ctx.Err() != nil:
			return protocol.ErrClosed
		case peer.IsPermanent(err):
			return peer.PermanentError(m, err)
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %s does not confirm: %w", protocol.ErrUnavailable, m, ctx.Err())
		}
		task.Sleep(ctx, prepareRetryDelay)
	}
}

// ServePrepare confirms a conditional write that another member decides.
func (wr *Writer) ServePrepare(_ context.Context, from mux.Identity, req mux.Request) mux.Reply {
	p, err := protocol.ReadPrepare(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	key, op, base, ver := p.Key, p.OpID, p.Base, p.Version
	ns, err := wr.store.Namespace(p.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	wr.local.Pauses.Check()
	senderIsPrimary := func() bool {
		return wr.local.View.Load().ReplicaIndex(from.Incarnation, ring.ShardOf(ns.Keyspace, key)) == 0
	}
	if wr.shards.IsRejoining() || !senderIsPrimary() {
		// It is not the first owner, or not for this node, which may have been
		// stopped while others came to own the key.
		return mux.Reply{Code: protocol.ReplyNotOwner}
	}
	if !wr.local.HLC.ObserveTimestamp(ver.Time) {
		return peer.ErrorReply(wr.local.ClockSkewError(peer.MemberOf(from), ver.Time))
	}
	if !wr.prepared.put(preparedKey{ns, key}, preparedWrite{opID: op, version: ver}) {
		return peer.ErrorReply(fmt.Errorf("%w: too many conditional writes at once", protocol.ErrUnavailable))
	}
	if !senderIsPrimary() { // this node may decide by now, and have seen nothing staged
		wr.prepared.remove(preparedKey{ns, key}, op)
		return mux.Reply{Code: protocol.ReplyNotOwner}
	}
	// A floor says only that something at or below it was forgotten here; but
	// this node takes no write below it.
	held, minVersion := wr.store.CurrentVersion(ns, key), wr.store.MinVersion(ns, key).Order.Write
	if held.HasEntry && held.Order.Compare(base) > 0 || minVersion.Compare(ver) >= 0 && wr.local.HLC.Accepts(minVersion.Time) {
		wr.prepared.remove(preparedKey{ns, key}, op)
		return peer.ErrorReply(protocol.ErrConflict)
	}
	return mux.Reply{}
}

// Backoff waits before a conditional write that met another one is tried again. round counts from 0.
func Backoff(ctx context.Context, round int) {
	task.Sleep(ctx, task.Jitter(min(time.Millisecond<<min(round, 6), 50*time.Millisecond)))
}
