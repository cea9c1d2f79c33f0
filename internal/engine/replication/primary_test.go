package replication

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const primaryID = 77 // an incarnation

// attempted is a member that is alone, and a write as its stamper sends it.
type attempted struct {
	*Writer
	sp    *store.Namespace
	shard int
	item  protocol.ApplyItem
}

// newAttempt returns it for a member that holds all shards, or none.
func newWriterFixture(t *testing.T, holds bool) *attempted {
	member := local.New(local.Options{Interval: time.Second, Timeout: 3 * time.Second, Log: slog.New(slog.DiscardHandler), Clock: clock.NewSystem()})
	member.Pauses.Init(member.Clock, time.Hour, func(time.Duration) {})
	held := store.New(store.Options{
		Self:     member.Incarnation,
		MaxBytes: 1 << 20, Now: member.Clock.Elapsed, Clock: member.HLC,
		OnWrite: func(*store.Namespace, string) {}, OnRead: func(uint64) {}, NodeMaxBytes: func() int64 { return 1 << 20 },
		AddOverhead: func(int64) {}, HasLimit: func(*store.Namespace) bool { return false },
	})
	peers := peer.New(member, peer.Config{}, peer.Hooks{})
	shards := repair.New(member, held, peers, repair.Hooks{Synced: func(int, int64) {}, Cleared: func(*store.Namespace, func(string) bool) {}})
	wr := NewWriter(member, held, peers, shards, New(member, held, peers, shards), func([]byte) error { return nil })

	self := protocol.NodeMeta{Member: member.Self(), ReplicationFactor: 1, Algorithm: ring.Algorithm}
	self.State, self.Weight = ring.Active, 1
	var members []protocol.NodeMeta
	if holds {
		members = append(members, self)
	}
	first := cluster.Next(nil, nil, time.Now(), time.Second)
	member.View.Swap(first)
	if v := cluster.Next(members, first, time.Now(), time.Second); v != first {
		shards.ApplyView(first, v)
		member.View.Swap(v)
	}

	ns, err := held.Namespace("users")
	require.NoError(t, err)
	ver := version.Version{Time: member.HLC.Read(), Incarnation: primaryID}
	item := protocol.ApplyItem{Cache: ns.Name, Key: "k", OpID: 5, Entry: protocol.Entry{Value: []byte("first"), Order: version.OfWrite(ver)}}
	return &attempted{wr, ns, ring.ShardOf(ns.Keyspace, "k"), item}
}

// comes brings the write from its stamper, which takes this member for a former owner or
// for a holder.
func (a *attempted) comes(t *testing.T, previousOwner bool) {
	timer := protocol.NewEntryCodec(&a.local.Skew, 0)
	body := append(timer.AppendItemHead(protocol.AppendApply(nil, previousOwner, 1), &a.item), a.item.Entry.Value...)
	reply := a.ServeApply(t.Context(), mux.Identity{Incarnation: primaryID}, mux.Request{Body: body, Fields: wire.Fields{Digest: a.local.View.Load().Digest}})
	require.EqualValues(t, protocol.ReplyOK, reply.Code, string(reply.Body))
}

// What is dropped when the shard is taken over has not taken place: an attempt that
// comes to its new owner is a write of its own.
func TestForwardedWriteIsNotRecordedAsApplied(t *testing.T) {
	a := newWriterFixture(t, false)
	a.comes(t, true)
	require.False(t, a.operations.contains(a.item.OpID))
	require.False(t, a.forwarded.recordReplicated(a.item.OpID, a.item.Entry.Order.Write), "it is passed on once")
	a.comes(t, false)
	require.True(t, a.operations.contains(a.item.OpID), "by the stamper's table this member is a holder")

	held := newWriterFixture(t, true)
	held.comes(t, true)
	require.True(t, held.operations.contains(held.item.OpID), "it holds the shard by its own table")
}

// A write that is known, and gone with the shard that this member did not hold for a
// while, is put back with the stamp that it has by the attempt that asks for it.
func TestRetryReappliesDroppedWrite(t *testing.T) {
	a := newWriterFixture(t, true)
	a.comes(t, false)
	a.store.Drop(a.shard)
	_, ok := a.store.Peek(a.sp, "k")
	require.False(t, ok)

	w := &Write{Write: protocol.Write{Key: "k", OpID: a.item.OpID, Value: a.item.Entry.Value, Retry: true}}
	a.execute(t.Context(), a.sp, []*Write{w})
	require.NoError(t, w.Err)
	e, ok := a.store.Peek(a.sp, "k")
	require.True(t, ok)
	require.Equal(t, a.item.Entry.Order, e.Order)
	require.Equal(t, a.item.Entry.Value, e.Value)
}

// A member that has confirmed a conditional write, and comes to be the first owner,
// decides the next one by what that leaves; or without it, when it does not come.
func TestNewPrimaryWaitsForPreparedWrite(t *testing.T) {
	for _, comes := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			a := newWriterFixture(t, true)
			before := &Write{Write: protocol.Write{Key: "k", OpID: 1, Value: []byte("before")}}
			a.execute(t.Context(), a.sp, []*Write{before})
			require.NoError(t, before.Err)

			ver := version.Version{Time: a.local.HLC.Next().Time, Incarnation: primaryID}
			a.item.Entry.Order = version.OfWrite(ver)
			require.True(t, a.prepared.put(preparedKey{a.sp, "k"}, preparedWrite{opID: a.item.OpID, version: ver}))
			if comes {
				time.AfterFunc(20*time.Millisecond, func() { a.comes(t, false) })
			}
			start := time.Now()
			next := &Write{Write: protocol.Write{Key: "k", OpID: 2, Value: []byte("next"), Cond: true, Base: before.version}}
			a.execute(t.Context(), a.sp, []*Write{next})
			require.LessOrEqual(t, time.Since(start), prepareTimeout+peer.MinBusyBackoff)
			e, _ := a.store.Peek(a.sp, "k")
			if comes {
				require.ErrorIs(t, next.Err, protocol.ErrConflict)
				require.Equal(t, "first", string(e.Value))
				return
			}
			require.NoError(t, next.Err)
			require.Equal(t, "next", string(e.Value))
		})
	}
}

// A later write of another owner is at a third one already, and on its way to this member over
// a slow link. This member's own write came before it, and is not made once more.
func TestDelayedNewerWriteSupersedes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newWriterFixture(t, true)
		own := &Write{Write: protocol.Write{Key: "k", OpID: 1, Value: []byte("own")}}
		a.execute(t.Context(), a.sp, []*Write{own})
		require.NoError(t, own.Err)
		e, _ := a.store.Peek(a.sp, "k")

		a.item.Entry.Order = version.OfWrite(version.Version{Time: a.local.HLC.Next().Time, Incarnation: primaryID})
		time.AfterFunc(150*time.Millisecond, func() { a.comes(t, false) })
		it := Item{Namespace: a.sp, Key: "k", OpID: 1, Entry: e}
		require.True(t, a.superseded(t.Context(), &it, []Rejection{{By: a.item.Entry.Order, IsEntry: true}}, a.local.Clock.Elapsed()+a.local.Timeouts.SilenceTimeout))
	})
}

// A write that was there and may have been read, and for which there is no room when it is stamped anew, was not refused: it was evicted.
func TestReassignVersionIgnoresTooLarge(t *testing.T) {
	a := newWriterFixture(t, true)
	s := new(localWrite)
	a.initLocalWrite(s, a.sp, &Write{Write: protocol.Write{Key: "k", OpID: 1, Value: make([]byte, 2<<20)}})
	require.False(t, a.assignVersion(t.Context(), s))
	require.ErrorIs(t, s.write.Err, protocol.ErrTooLarge)
	s.write.Err = nil
	require.False(t, a.reassignVersion(t.Context(), s))
	require.NoError(t, s.write.Err)
}

// A member that sees itself alone decides no conditional write for a sender that sees others: these decide as well.
func TestConditionalWriteRequiresMatchingView(t *testing.T) {
	a := newWriterFixture(t, true)
	w := &Write{Write: protocol.Write{Key: "k", OpID: 1, Value: []byte("v"), Cond: true}}
	writtenBy := func(digest uint64) bool {
		body := w.Append(protocol.AppendWrites(nil, a.sp.Name, version.After(a.local.HLC.Read(), time.Hour), 1))
		a.ServeWrite(t.Context(), mux.Request{Body: body, Fields: wire.Fields{Digest: digest}}, func(mux.Reply) bool { return true })
		_, held := a.store.Peek(a.sp, "k")
		return held
	}
	own := a.local.View.Load().Digest
	require.False(t, writtenBy(own+1))
	require.True(t, writtenBy(own))
}

// An owner gives up a little before the sender's caller would. What it says then is an error that callers know.
func TestOwnerTimeoutIsErrUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newWriterFixture(t, true)
		w := protocol.Write{Key: "k", OpID: 1, Value: []byte("v")}
		require.NotNil(t, a.operations.begin(w.OpID), "an earlier attempt, which does not end")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		body := w.Append(protocol.AppendWrites(nil, a.sp.Name, version.After(a.local.HLC.Read(), time.Hour), 1))
		reply := a.ServeWrite(ctx, mux.Request{Body: body}, func(mux.Reply) bool { return true })
		outcomes, err := protocol.ReadOutcomes(reply.Code, reply.Body, 1)
		require.NoError(t, err)
		require.ErrorIs(t, outcomes[0].Err, protocol.ErrUnavailable)

		<-ctx.Done()
		reply = a.ServeClear(ctx, mux.Request{Body: protocol.EncodeClear(7, a.sp.Name, 0, []int{a.shard})})
		require.ErrorIs(t, peer.ReplyError(reply), protocol.ErrUnavailable, "of a Clear too")
	})
}
