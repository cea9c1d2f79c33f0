package replication

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const primaryID = 77 // incarnation of the remote primary

// A writerFixture is the Writer of a single member, and a write that the member
// can receive from a remote primary.
type writerFixture struct {
	*Writer
	ns    *store.Namespace
	shard int
	item  protocol.ApplyItem
}

// newWriterFixture returns a fixture whose member owns all shards if holds is
// true, and no shards otherwise.
func newWriterFixture(t *testing.T, holds bool) *writerFixture {
	member := local.New(
		local.Options{
			Interval: time.Second,
			Timeout:  3 * time.Second,
			Log:      slog.New(slog.DiscardHandler),
			Clock:    clock.NewSystem(),
		},
	)
	member.Pauses.Init(member.Clock, time.Hour, func(time.Duration, bool) {})
	held := store.New(store.Options{
		Self:        member.Incarnation,
		MaxBytes:    1 << 20,
		Now:         member.Clock.Elapsed,
		Clock:       member.HLC,
		NodeLimit:   func() protocol.MemoryLimit { return protocol.MemoryLimit{Bytes: 1 << 20} },
		AddOverhead: func(int64) {},
	})
	memory := store.NewMemory(member, protocol.MemoryLimit{Bytes: 1 << 20}, 1<<10)
	peers := peer.New(member, peer.Config{}, memory, nil, nil)
	shards := repair.New(member, held, peers, quietNode{}, memory.MaxBody)
	leases := coherence.New(member, held, memory, peers, shards, nil)
	replicator := New(member, held, peers, shards)
	noMinimum := membership.New(member, peers, shards, nil, membership.Config{})
	wr := NewWriter(member, held, peers, shards, replicator, leases, noMinimum, nil, func([]byte) error { return nil })

	self := protocol.NodeMeta{Member: member.Self(), ReplicationFactor: 1, Algorithm: ring.Algorithm}
	self.State = ring.Active
	self.Weight = 1
	var members []protocol.NodeMeta
	if holds {
		members = append(members, self)
	}
	first := cluster.Next(nil, nil, time.Now(), time.Second)
	leases.SetView(nil, first)
	member.View.Swap(first)
	if v := cluster.Next(members, first, time.Now(), time.Second); v != first {
		shards.ApplyView(first, v)
		leases.SetView(first, v)
		member.View.Swap(v)
	}

	ns, err := held.Namespace("users")
	require.NoError(t, err)
	ver := version.Version{Time: member.HLC.Read(), Incarnation: primaryID}
	item := protocol.ApplyItem{
		Cache: ns.Name,
		Key:   "k",
		OpID:  5,
		Entry: protocol.Entry{Value: []byte("first"), Order: version.OfWrite(ver)},
	}
	return &writerFixture{wr, ns, ring.ShardOf(ns.Keyspace, "k"), item}
}

// receive delivers the fixture's write to the member, addressing the member
// either as a previous owner or as a replica.
func (a *writerFixture) receive(t *testing.T, previousOwner bool) {
	timer := protocol.NewEntryCodec(&a.local.Skew, 0)
	header := protocol.AppendApply(nil, protocol.ApplyHeader{PreviousOwner: previousOwner}, 1)
	body := append(timer.AppendItemHead(header, &a.item), a.item.Entry.Value...)
	reply := a.ServeApply(
		t.Context(),
		mux.Identity{Incarnation: primaryID},
		mux.Request{Body: body, Fields: wire.Fields{Digest: a.local.View.Load().Digest}},
	)
	require.EqualValues(t, protocol.ReplyOK, reply.Code, string(reply.Body))
}

// A previous owner drops its entries after the handoff, so it must not record a
// write as applied. If it becomes an owner again, it has to execute a retry as
// a new write.
func TestForwardedWriteIsNotRecordedAsApplied(t *testing.T) {
	a := newWriterFixture(t, false)
	a.receive(t, true)
	require.False(t, a.operations.contains(a.item.OpID))
	require.False(
		t,
		a.forwarded.recordReplicated(a.item.OpID, a.item.Entry.Order.Write),
		"the write must be forwarded only once",
	)
	a.receive(t, false)
	require.True(t, a.operations.contains(a.item.OpID), "the primary addressed this member as a replica")

	held := newWriterFixture(t, true)
	held.receive(t, true)
	require.True(t, held.operations.contains(held.item.OpID), "the member is a replica in its own view")
}

// If a write is in the operation log but its shard has been dropped since, a
// retry stores the write again with its original version.
func TestRetryReappliesDroppedWrite(t *testing.T) {
	a := newWriterFixture(t, true)
	a.receive(t, false)
	a.store.Drop(a.shard)
	_, ok := a.store.Peek(a.ns, "k")
	require.False(t, ok)

	w := &Write{Key: "k", OpID: a.item.OpID, Value: a.item.Entry.Value, Retry: true}
	a.execute(t.Context(), a.ns, []*Write{w})
	require.NoError(t, w.Err)
	e, ok := a.store.Peek(a.ns, "k")
	require.True(t, ok)
	require.Equal(t, a.item.Entry.Order, e.Order)
	require.Equal(t, a.item.Entry.Value, e.Value)
}

// A replica that prepared a conditional write and then becomes the primary
// waits for that write before it evaluates the next condition. It stops waiting
// if the commit does not arrive.
func TestNewPrimaryWaitsForPreparedWrite(t *testing.T) {
	for _, arrives := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			a := newWriterFixture(t, true)
			before := &Write{Key: "k", OpID: 1, Value: []byte("before")}
			a.execute(t.Context(), a.ns, []*Write{before})
			require.NoError(t, before.Err)

			ver := version.Version{Time: a.local.HLC.Next().Time, Incarnation: primaryID}
			a.item.Entry.Order = version.OfWrite(ver)
			require.True(t, a.prepared.put(preparedKey{a.ns, "k"}, preparedWrite{opID: a.item.OpID, version: ver}))
			if arrives {
				time.AfterFunc(20*time.Millisecond, func() { a.receive(t, false) })
			}
			start := time.Now()
			next := &Write{
				Key: "k", OpID: 2, Value: []byte("next"), Cond: true, Base: before.version,
			}
			a.execute(t.Context(), a.ns, []*Write{next})
			require.LessOrEqual(t, time.Since(start), prepareTimeout+peer.MinBusyBackoff)
			e, _ := a.store.Peek(a.ns, "k")
			if arrives {
				require.ErrorIs(t, next.Err, protocol.ErrConflict)
				require.Equal(t, "first", string(e.Value))
				return
			}
			require.NoError(t, next.Err)
			require.Equal(t, "next", string(e.Value))
		})
	}
}

// A replica reports a newer write from another owner, which is still in flight
// to this member over a slow link. The member must wait for that write instead
// of giving its own write a higher version.
func TestDelayedNewerWriteSupersedes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newWriterFixture(t, true)
		own := &Write{Key: "k", OpID: 1, Value: []byte("own")}
		a.execute(t.Context(), a.ns, []*Write{own})
		require.NoError(t, own.Err)
		e, _ := a.store.Peek(a.ns, "k")

		a.item.Entry.Order = version.OfWrite(version.Version{Time: a.local.HLC.Next().Time, Incarnation: primaryID})
		time.AfterFunc(150*time.Millisecond, func() { a.receive(t, false) })
		it := Item{Namespace: a.ns, Key: "k", OpID: 1, Entry: e}
		require.True(
			t,
			a.superseded(
				t.Context(),
				&it,
				[]Rejection{{By: a.item.Entry.Order, Reason: protocol.RejectedByEntry}},
				a.local.Clock.Elapsed()+a.local.Timeouts.SilenceTimeout,
			),
		)
	})
}

// A write that was already visible must not fail with ErrTooLarge if it no
// longer fits when it gets a new version. It counts as evicted.
func TestReassignVersionIgnoresTooLarge(t *testing.T) {
	a := newWriterFixture(t, true)
	s := new(localWrite)
	a.initLocalWrite(s, a.ns, &Write{Key: "k", OpID: 1, Value: make([]byte, 2<<20)})
	require.False(t, a.assignVersion(s))
	require.ErrorIs(t, s.write.Err, protocol.ErrTooLarge)
	s.write.Err = nil
	require.False(t, a.reassignVersion(s))
	require.NoError(t, s.write.Err)
}

// A member that believes it is alone rejects a conditional write from a
// coordinator with a different view, because that view may have another
// primary.
func TestConditionalWriteRequiresMatchingView(t *testing.T) {
	a := newWriterFixture(t, true)
	w := &Write{Key: "k", OpID: 1, Value: []byte("v"), Cond: true}
	writtenBy := func(digest uint64) bool {
		body := w.Append(protocol.AppendWrites(nil, a.ns.Name, version.After(a.local.HLC.Read(), time.Hour), 1))
		a.ServeWrite(
			t.Context(), 0,
			mux.Request{Body: body, Fields: wire.Fields{Digest: digest}},
			func(mux.Reply) bool { return true },
		)
		_, held := a.store.Peek(a.ns, "k")
		return held
	}
	own := a.local.View.Load().Digest
	require.False(t, writtenBy(own+1))
	require.True(t, writtenBy(own))
}

// The primary times out shortly before the caller's deadline. It must return
// ErrUnavailable rather than its own context error.
func TestOwnerTimeoutIsErrUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newWriterFixture(t, true)
		w := protocol.Write{Key: "k", OpID: 1, Value: []byte("v")}
		require.NotNil(t, a.operations.beginOne(w.OpID), "start an earlier attempt that never finishes")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		body := w.Append(protocol.AppendWrites(nil, a.ns.Name, version.After(a.local.HLC.Read(), time.Hour), 1))
		reply := a.ServeWrite(ctx, 0, mux.Request{Body: body}, func(mux.Reply) bool { return true })
		outcomes, err := protocol.ReadOutcomes(reply.Code, reply.Body, 1)
		require.NoError(t, err)
		require.ErrorIs(t, outcomes[0].Err, protocol.ErrUnavailable)

		<-ctx.Done()
		reply = a.ServeClear(ctx, mux.Request{Body: protocol.EncodeClear(7, a.ns.Name, 0, []int{a.shard})})
		require.ErrorIs(t, peer.ReplyError(reply), protocol.ErrUnavailable, "a Clear must also return ErrUnavailable")
	})
}

// quietNode is a repair.Node that ignores notifications and has no seeds.
type quietNode struct{ repair.Node }

func (quietNode) OnSynced(int, int64)                                      {}
func (quietNode) OnCleared(*store.Namespace, func(string) bool)            {}
func (quietNode) OnShardWatermarks(int, version.Watermarks)                {}
func (quietNode) OnKeyWatermark(*store.Namespace, string, version.Version) {}

// A rejected write keeps its version if the primary has replaced or evicted it, unless a prepared
// write has caused the rejection. A write that a repair has dropped gets a higher version.
func TestSupersededByRejectionReason(t *testing.T) {
	later := func(a *writerFixture) version.Version { return a.local.HLC.Next() }
	keep := func(*writerFixture) {}
	overwrite := func(a *writerFixture) {
		a.execute(t.Context(), a.ns, []*Write{{Key: "k", OpID: 2, Value: []byte("later")}})
	}
	evict := func(a *writerFixture) {
		a.store.EvictVersion(a.ns, "k", a.store.CurrentVersion(a.ns, "k").Order, false)
	}
	readRepair := func(a *writerFixture) { a.store.DropAtOrBelow(a.ns, "k", later(a)) }
	sync := func(a *writerFixture) { a.store.DropIf(a.shard, func(*bytestore.Entry) bool { return true }) }
	loseShard := func(a *writerFixture) { a.store.Drop(a.shard) }

	for name, test := range map[string]struct {
		change func(*writerFixture)
		reason uint8
		want   bool
	}{
		"still stored":                          {keep, protocol.RejectedByWatermark, false},
		"overwritten":                           {overwrite, protocol.RejectedByWatermark, true},
		"evicted":                               {evict, protocol.RejectedByWatermark, true},
		"removed by a read repair":              {readRepair, protocol.RejectedByWatermark, false},
		"removed by a sync":                     {sync, protocol.RejectedByWatermark, false},
		"removed with its shard":                {loseShard, protocol.RejectedByWatermark, false},
		"evicted, rejected by a prepared write": {evict, protocol.RejectedByPreparedWrite, false},
		"evicted, rejected by a fill":           {evict, protocol.RejectedByEntry, true},
		"still stored, rejected by a fill":      {keep, protocol.RejectedByEntry, false},
		"read repaired, rejected by a fill":     {readRepair, protocol.RejectedByEntry, false},
	} {
		t.Run(name, func(t *testing.T) {
			a := newWriterFixture(t, true)
			a.execute(t.Context(), a.ns, []*Write{{Key: "k", OpID: 1, Value: []byte("own")}})
			e, _ := a.store.Peek(a.ns, "k")
			test.change(a)
			by := version.OfWrite(later(a))
			if test.reason == protocol.RejectedByEntry {
				by.Write = e.Order.Write
			}
			it := Item{Namespace: a.ns, Key: "k", OpID: 1, Entry: e}
			require.Equal(t, test.want, a.superseded(t.Context(), &it, []Rejection{{By: by, Reason: test.reason}}, -1))
		})
	}
}

func TestReplicaTellsWatermarkFromPreparedWrite(t *testing.T) {
	for name, test := range map[string]struct {
		block func(*writerFixture, version.Version)
		want  uint8
	}{
		"GC watermark": {func(a *writerFixture, v version.Version) {
			a.store.RaiseKeyWatermark(new(a.ns.Key("k")), v)
		}, protocol.RejectedByWatermark},
		"Clear": {func(a *writerFixture, v version.Version) {
			a.store.Clear(a.ns, a.shard, v)
		}, protocol.RejectedByWatermark},
		"prepared write": {func(a *writerFixture, v version.Version) {
			a.prepared.put(preparedKey{a.ns, "k"}, preparedWrite{opID: 9, version: v})
		}, protocol.RejectedByPreparedWrite},
	} {
		t.Run(name, func(t *testing.T) {
			a := newWriterFixture(t, true)
			a.local.HLC.ObserveTimestamp(a.item.Entry.Order.Latest())
			test.block(a, a.local.HLC.Next())
			rejected, _, err := a.receiveItem(new(Item), &mux.Identity{Incarnation: primaryID}, &a.item, false)
			require.NoError(t, err)
			require.NotNil(t, rejected)
			require.Equal(t, test.want, rejected.Reason)
		})
	}
}
