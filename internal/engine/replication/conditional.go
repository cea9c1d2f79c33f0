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
	stageTime    = 10 * time.Second // a stage that was not committed is forgotten after that
	maxStages    = 1 << 14
	prepareTime  = time.Second
	preparePause = 20 * time.Millisecond // between two attempts to have a write confirmed
)

// stages are the conditional writes that this node was asked to confirm, by
// key, and the turns of those that it decides itself.
type stages struct {
	now func() time.Duration

	mu     sync.Mutex
	staged map[stageKey]stage         // guarded by mu
	turns  map[stageKey]chan struct{} // guarded by mu; closed when the turn is over
}

// A stageKey names the key of a write. It holds the space, which keeps its id then.
type stageKey struct {
	space *store.Namespace
	key   string
}

type stage struct {
	op      uint64
	version version.Version // the version to come
	until   time.Duration
}

func newStages(now func() time.Duration) *stages {
	return &stages{now: now, staged: make(map[stageKey]stage), turns: make(map[stageKey]chan struct{})}
}

// turn waits until no other conditional write of the key is being decided
// here. The caller ends its turn with the function returned.
func (s *stages) turn(ctx context.Context, key stageKey) (end func(), err error) {
	for {
		s.mu.Lock()
		other := s.turns[key]
		if other == nil {
			mine := make(chan struct{})
			s.turns[key] = mine
			s.mu.Unlock()
			return func() {
				s.mu.Lock()
				delete(s.turns, key)
				s.mu.Unlock()
				close(mine)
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
func (s *stages) put(key stageKey, st stage) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	if len(s.staged) >= maxStages {
		for k, old := range s.staged {
			if old.until <= now {
				delete(s.staged, k)
			}
		}
		if len(s.staged) >= maxStages {
			return false
		}
	}
	st.until = now + stageTime
	s.staged[key] = st
	return true
}

// bars returns the staged version that an entry must go past, if there is one
// above it that is not its own. What the key's first owner has stamped itself
// need not: it knew of that when it decided.
func (s *stages) bars(key stageKey, op uint64, e *protocol.Entry) (version.Version, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.staged) == 0 {
		return version.Version{}, false
	}
	st, ok := s.staged[key]
	if !ok || st.until <= s.now() || st.op == op || st.version.Incarnation == e.Order.Write.Incarnation || !e.Order.IsWrite() || e.Order.Write.Compare(st.version) > 0 {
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
func (s *stages) open(key stageKey, op uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	st, ok := s.staged[key]
	return ok && st.op != op && st.until-stageTime+prepareTime > s.now()
}

// end forgets what an operation staged.
func (s *stages) end(key stageKey, op uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if st, ok := s.staged[key]; ok && st.op == op {
		delete(s.staged, key)
	}
}

// applyStaged is store.Apply for what a stamper sent: a write below a version
// that is staged has to go past it.
func (wr *Writer) applyStaged(ns *store.Namespace, key string, op uint64, e protocol.Entry) (held store.Standing, applied bool, err error) {
	k := stageKey{ns, key}
	if bar, ok := wr.stages.bars(k, op, &e); ok {
		return store.Standing{Order: version.OfWrite(bar)}, false, nil
	}
	held, applied, err = wr.store.Apply(ns, key, e, store.FromRequest)
	if op != 0 {
		wr.stages.end(k, op)
	}
	return held, applied, err
}

// stampConditional decides a conditional write and brings it to all owners.
func (wr *Writer) stampConditional(ctx context.Context, ns *store.Namespace, w *Write) {
	shard := ring.ShardOf(ns.Keyspace, w.Key)
	pauses := wr.local.Pauses.Look()
	key := stageKey{ns, w.Key}
	endTurn, err := wr.stages.turn(ctx, key)
	if err != nil {
		w.Err = err
		return
	}
	defer endTurn()
	if !wr.shards.Settle(ctx, ns, w.Key, shard) && ctx.Err() != nil {
		w.Err = ctx.Err()
		return
	}
	if wr.local.View.Load().ReplicaIndex(wr.local.Incarnation, shard) != 0 {
		w.Err = protocol.ErrElsewhere
		return
	}
	for wr.stages.open(key, w.Op) && ctx.Err() == nil {
		task.Sleep(ctx, peer.BusyPause)
	}
	w.Err = wr.decide(ctx, ns, w, pauses)
}

var (
	// errBehind says that another owner holds something later than this node.
	errBehind = fmt.Errorf("%w: another owner holds a later version", protocol.ErrConflict)
	// errForgotten says that this node shows nothing of the key, which another owner may show.
	errForgotten = fmt.Errorf("%w: the key is not held any more", protocol.ErrConflict)
	// errChanged says that what this node holds of a key is not what it was when
	// the condition was looked at.
	errChanged = errors.New("peercache: the key was written meanwhile")
)

// decide looks at a write's condition and commits it, unless this process was
// stopped since there were so many pauses. The condition is about the key's
// value, or that there is none, and not about how that came to be: when the key
// was written meanwhile the condition is looked at again.
//
//  1. A key is absent, and is to be written if it is. 2. It is deleted, while
//     the other owners are asked. 3. It is still absent.
func (wr *Writer) decide(ctx context.Context, ns *store.Namespace, w *Write, pauses uint64) error {
	for copied, round := false, 0; ; round++ {
		if round > maxRestamps {
			task.Sleep(ctx, peer.BusyPause)
		}
		clock := wr.local.HLC.Read()
		base, err := wr.decideOnce(ctx, ns, w, pauses)
		behind := errors.Is(err, errBehind)
		if errors.Is(err, protocol.ErrClock) && wr.local.HLC.Read() < clock {
			continue // it was ahead, and has been set right
		}
		switch {
		case ctx.Err() != nil && (behind || err == errChanged):
			return ctx.Err()
		case err == errChanged:
		case err == errForgotten && !copied && wr.shards.TakeBack(ctx, ns, w.Key):
			copied = true
		case !behind:
			return err
		case wr.store.Presence(ns, w.Key).Order != base: // what the other owner holds has come here by now
		case !copied:
			// Something did not reach this node, a copy of a load say. The condition
			// may be about that.
			wr.shards.CopyFromCoOwners(ctx, ns, w.Key, true)
			copied = true
		default:
			return err
		}
	}
}

// decideOnce is decide for what this node holds of the key at the moment. base
// is the order of that.
func (wr *Writer) decideOnce(ctx context.Context, ns *store.Namespace, w *Write, pauses uint64) (base version.Order, err error) {
	var e protocol.Entry
	wr.fillEntry(&e, w)
	base, ok := wr.meetsCondition(ns, w, &e)
	if !ok && w.Base.Compare(base.Load) > 0 {
		return base, errBehind
	}
	if !ok {
		if _, shown := wr.store.Peek(ns, w.Key); !shown {
			return base, errForgotten
		}
		return base, protocol.ErrConflict
	}
	wr.local.AcceptSoon(ctx, base.Latest())
	stamp := wr.local.HLC.Next()
	e.Order = version.OfWrite(stamp)
	if err := wr.prepare(ctx, ns, w, base, stamp); err != nil {
		return base, err
	}
	if wr.local.Pauses.Look() != pauses {
		return base, protocol.ErrEarly // the others confirmed it a while ago, and decide by themselves since
	}
	if w.abandoned(wr.local.HLC.Read()) {
		return base, errAborted
	}
	// A plain write may have come since the condition was looked at.
	held, applied, err := wr.store.ApplyOn(ns, w.Key, e, store.FromRequest, &base)
	if err != nil {
		return base, err
	}
	if !applied {
		if !wr.local.HLC.ObserveStamp(held.Order.Latest()) && held.Order == base {
			return base, wr.local.ClockFault(wr.local.StamperOf(held.Order), held.Order.Latest())
		}
		return base, errChanged
	}
	w.version = stamp
	number := wr.store.Vectors.Number(ring.ShardOf(ns.Keyspace, w.Key))
	return base, wr.replicator.Spread(ctx, []Item{{Space: ns, Key: w.Key, Op: w.Op, Number: number, Entry: e}}).ErrorOf(0)
}

// meetsCondition reports whether the key's version is the write's base, and
// the order of what is held. With KeepTTL, e gets the expiry of that.
func (wr *Writer) meetsCondition(ns *store.Namespace, w *Write, e *protocol.Entry) (base version.Order, ok bool) {
	// The order comes first: what is written between the two looks counts for the
	// condition, or makes the order differ when the write is applied.
	base = wr.store.Presence(ns, w.Key).Order
	old, held := wr.store.Peek(ns, w.Key)
	if held && old.IsValue() {
		if w.KeepTTL {
			e.Lives(wr.local.Clock.Elapsed(), old.End(), w.Idle)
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
func (wr *Writer) prepare(ctx context.Context, ns *store.Namespace, w *Write, base version.Order, stamp version.Version) error {
	var wait sync.WaitGroup
	holders := wr.local.View.Load().Holders(ring.ShardOf(ns.Keyspace, w.Key))
	holders = slices.DeleteFunc(holders, func(m ring.Member) bool { return m.Incarnation == wr.local.Incarnation })
	errs := make([]error, len(holders))
	body := protocol.EncodePrepare(protocol.Prepare{Cache: ns.Name, Key: w.Key, Op: w.Op, Base: base, Stamp: stamp})
	for i, m := range holders {
		wait.Go(func() { errs[i] = wr.prepareAt(ctx, m, body, stamp) })
	}
	wait.Wait()
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

func (wr *Writer) prepareAt(ctx context.Context, m ring.Member, body []byte, stamp version.Version) error {
	for began := wr.local.Clock.Elapsed(); ; {
		if _, living := wr.local.View.Load().Find(m.Incarnation); !living {
			return nil
		}
		attempt, cancel := context.WithTimeout(ctx, prepareTime)
		reply, err := wr.peers.Call(attempt, m, mux.Request{Op: protocol.OpPrepare, Body: body}, nil)
		cancel()
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			return nil
		case err == nil && reply.Code == protocol.ReplyNotOwner:
			return protocol.ErrEarly
		case err == nil:
			r := wire.NewReader(reply.Body)
			if e := protocol.ReadError(&r); errors.Is(e, protocol.ErrConflict) {
				return errBehind
			} else if errors.Is(e, protocol.ErrClock) && wr.local.MayBelieve(stamp.Time, reply.Fields.Clock, began) {
				break // it comes again
			} else if e != nil {
				return e
			}
			return fmt.Errorf("%w: %s does not confirm: %s", protocol.ErrUnavailable, m, protocol.ReplyText(reply.Code))
		case peer.IsGone(err):
			return nil
		case wr.local.Life.Err() != nil:
			return protocol.ErrClosed
		case peer.IsFinal(err):
			return peer.FinalError(m, err)
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %s does not confirm: %w", protocol.ErrUnavailable, m, ctx.Err())
		}
		task.Sleep(ctx, preparePause)
	}
}

// ServePrepare confirms a conditional write that another member decides.
func (wr *Writer) ServePrepare(_ context.Context, from mux.Identity, req mux.Request) mux.Reply {
	p, err := protocol.ReadPrepare(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	key, op, base, stamp := p.Key, p.Op, p.Base, p.Stamp
	ns, err := wr.store.Space(p.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	wr.local.Pauses.Look()
	first := func() bool {
		return wr.local.View.Load().ReplicaIndex(from.Incarnation, ring.ShardOf(ns.Keyspace, key)) == 0
	}
	if wr.shards.IsAway() || !first() {
		// It is not the first owner, or not for this node, which may have been
		// stopped while others came to own the key.
		return mux.Reply{Code: protocol.ReplyNotOwner}
	}
	if !wr.local.HLC.ObserveStamp(stamp.Time) {
		return peer.ErrorReply(wr.local.ClockFault(peer.MemberOf(from), stamp.Time))
	}
	if !wr.stages.put(stageKey{ns, key}, stage{op: op, version: stamp}) {
		return peer.ErrorReply(fmt.Errorf("%w: too many conditional writes at once", protocol.ErrUnavailable))
	}
	if !first() { // this node may decide by now, and have seen nothing staged
		wr.stages.end(stageKey{ns, key}, op)
		return mux.Reply{Code: protocol.ReplyNotOwner}
	}
	// A floor says only that something at or below it was forgotten here; but
	// this node takes no write below it.
	held, bar := wr.store.Presence(ns, key), wr.store.Standing(ns, key).Order.Write
	if held.Entry && held.Order.Compare(base) > 0 || bar.Compare(stamp) >= 0 && wr.local.HLC.Believes(bar.Time) {
		wr.stages.end(stageKey{ns, key}, op)
		return peer.ErrorReply(protocol.ErrConflict)
	}
	return mux.Reply{}
}

// Backoff waits before a conditional write that met another one is tried again. round counts from 0.
func Backoff(ctx context.Context, round int) {
	task.Sleep(ctx, task.Jitter(min(time.Millisecond<<min(round, 6), 50*time.Millisecond)))
}
