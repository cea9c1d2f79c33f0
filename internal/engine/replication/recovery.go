package replication

import (
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// An owner that dies, or stays silent, may have stamped a write all the same. The write may have
// come to some of the other owners, where it was read and maybe overwritten. The next owner that
// is asked may be one that it did not come to, and copies that are made of an entry later do not
// say which operation it is from. So an owner that is asked with a later attempt, and does not
// know the operation, first asks the other holders whether they do.

// learnAttempts finds out what became of earlier attempts of writes, those that say
// that there were some.
func (wr *Writer) recoverAttempts(ctx context.Context, ns *store.Namespace, writes []*Write) {
	var unknown []*Write
	for _, w := range writes {
		if w.Retry && !wr.operations.contains(w.OpID) {
			unknown = append(unknown, w)
		}
	}
	// Around a pause of this process no holder answers in time, which says nothing of the write.
	for len(unknown) > 0 && ctx.Err() == nil {
		pauses := wr.local.Pauses.Check()
		wr.shards.WaitRejoined(ctx)
		wr.queryAttempts(ctx, ns, unknown)
		if wr.local.Clock.Running(ctx) && wr.local.Pauses.Check() == pauses {
			return
		}
	}
}

// askHolders asks the other holders of their keys what became of writes.
func (wr *Writer) queryAttempts(ctx context.Context, ns *store.Namespace, unknown []*Write) {
	v, now := wr.local.View.Load(), wr.local.Clock.Now()
	var groups cluster.Batches[ring.Member, *Write]
	for _, w := range unknown {
		for _, to := range v.RecentReplicationTargets(ring.ShardOf(ns.Keyspace, w.Key), now) {
			if to.Incarnation != wr.local.Incarnation {
				groups.Add(to.Member, w, 0)
			}
		}
	}
	var wg sync.WaitGroup
	for _, g := range groups.All {
		wg.Go(func() {
			for part := range slices.Chunk(g.Items, protocol.MaxBatchItems) {
				wr.queryAttemptsFrom(ctx, g.To, ns, part)
			}
		})
	}
	wg.Wait()
}

// learnFrom is learnAttempts from one holder. One that is silent is not waited for:
// it may be the one that the writer has given up.
func (wr *Writer) queryAttemptsFrom(ctx context.Context, from ring.Member, ns *store.Namespace, writes []*Write) {
	ids := make([]uint64, len(writes))
	for i, w := range writes {
		ids[i] = w.OpID
	}
	reply, err := wr.peers.CallWithIdleTimeout(ctx, wr.local.Timeouts.SilenceTimeout, from, mux.Request{Op: protocol.OpAttempts, Body: protocol.EncodeAttempts(ids)})
	if err != nil || reply.Code != protocol.ReplyOK {
		return
	}
	versions, err := protocol.ReadVersions(reply.Body, len(writes))
	if err != nil {
		return
	}
	for i, w := range writes {
		ver := versions[i]
		if !ver.IsZero() && wr.local.HLC.ObserveTimestamp(ver.Time) {
			wr.adoptAttempt(ns, w, ver)
		}
	}
}

// takeAttempt takes in a write as its earlier attempt was stamped: the holder that
// knows of it may have dropped it since. What is later stands. The write is stamped
// anew if it cannot be held with that version because others were forgotten.
func (wr *Writer) adoptAttempt(ns *store.Namespace, w *Write, ver version.Version) {
	if wr.reapply(ns, w, ver) {
		wr.operations.recordReplicated(w.OpID, ver)
	}
}

// restore puts a write where it was, as its earlier attempt was stamped, unless there
// is something later. It returns false if it is not there for another reason. A write
// that keeps the expiry of what it replaced stays away if that is not here: as if it
// had been evicted.
func (wr *Writer) reapply(ns *store.Namespace, w *Write, ver version.Version) bool {
	var e protocol.Entry
	wr.initEntry(&e, w)
	e.Order = version.OfWrite(ver)
	if w.KeepTTL {
		base, ok := wr.store.Peek(ns, w.Key)
		if !ok || base.Order.Load != w.Base {
			return true
		}
		e.SetExpiry(wr.local.Clock.Elapsed(), base.HardExpiry(), w.Idle)
	}
	held, applied, err := wr.applyUnlessBlocked(ns, w.Key, w.OpID, e)
	return err == nil && (applied || held.HasEntry || wr.store.ClearedSince(ns, w.Key, ver))
}

// ServeAttempts answers with the versions of operations that came here or were stamped here: zero
// for an operation that is not known, or that has no known outcome.
func (wr *Writer) ServeAttempts(ctx context.Context, req mux.Request) mux.Reply {
	ids, err := protocol.ReadAttempts(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ctx, cancel := context.WithTimeout(ctx, wr.local.Timeouts.SilenceTimeout/2)
	defer cancel()
	versions := make([]version.Version, len(ids))
	for i, id := range ids {
		versions[i] = wr.operations.versionOf(ctx, id)
	}
	return mux.Reply{Body: protocol.EncodeVersions(versions)}
}

// versionOf returns the version that an operation has, when that is known, or zero.
func (o *operationLog) versionOf(ctx context.Context, id uint64) version.Version {
	op, done := o.waitFor(id)
	if op == nil {
		return version.Version{}
	}
	defer op.waiters.Add(-1)
	if done != nil {
		select {
		case <-done:
		case <-ctx.Done():
			return version.Version{}
		}
	}
	return op.version
}

// took reports whether an operation has taken place here, with whatever version.
func (o *operationLog) wasApplied(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	op := o.findLocked(id)
	return op != nil && op.ended && !op.version.IsZero()
}
