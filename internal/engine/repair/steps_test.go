package repair

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/state/tagtable"
)

// A goroutine can be stopped between any two statements. Each test in this file performs the
// first step of a change, reads, and then performs the second step. See "Changes in two steps"
// in docs/design/races.md.

// applyMembers applies a view without publishing it. The function publish does that.
func (s *Shards) applyMembers(members ...protocol.NodeMeta) (v *cluster.View, publish func()) {
	before := s.local.View.Load()
	v = cluster.Next(members, before, time.Now(), time.Second)
	s.ApplyView(before, v)
	return v, func() {
		s.local.View.Swap(v)
		s.local.View.Notify()
	}
}

// newSyncingPair returns a member of a pair that has stored the key "k", and has then
// missed writes.
func newSyncingPair(t *testing.T, h *Shards) (self, peer protocol.NodeMeta, ns *store.Namespace) {
	self = testMeta(h.local.Incarnation, ring.Active)
	peer = testMeta(h.local.Incarnation+1, ring.Active)
	h.installMembers(testMeta(h.local.Incarnation, ring.Joining))
	h.installMembers(self, peer)
	h.DeclaredDead()
	ns, err := h.store.Namespace("c")
	require.NoError(t, err)
	e := protocol.Entry{Order: version.OfWrite(h.local.HLC.Next())}
	_, applied, err := h.store.Apply(ns, "k", e, store.FromPeer)
	require.NoError(t, err)
	require.True(t, applied)
	return self, peer, ns
}

func TestLostShardIsNotServedUnderThePreviousView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestShards()
		self, peer, ns := newSyncingPair(t, h)
		self.Aside = true
		_, publish := h.applyMembers(self, peer)
		for shard := range ring.Shards {
			require.False(t, h.OwnsSynced(shard))
		}
		isCurrent := make(chan bool, 1)
		go func() { isCurrent <- h.ReadRepair(t.Context(), ns, "k", ring.ShardOf(ns.Keyspace, "k")) }()
		synctest.Wait()
		require.Empty(t, isCurrent, "the caller would still take this node for an owner")
		publish()
		require.False(t, <-isCurrent)
	})
}

// A load that is running when the node loses the shard looks for a value in the local store.
func TestLoadDoesNotUseEntryOfLostShard(t *testing.T) {
	h := newTestShards()
	self, peer, ns := newSyncingPair(t, h)
	self.Aside = true
	_, publish := h.applyMembers(self, peer)
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // The new owner does not respond in time.
	for _, step := range []func(){func() {}, publish} {
		step()
		_, found := h.recheck(ctx, ns, "k", ring.ShardOf(ns.Keyspace, "k"))
		require.False(t, found)
	}
}

func TestGainedShardIsNotServedUnderTheNextView(t *testing.T) {
	h := newTestShards()
	self := testMeta(h.local.Incarnation, ring.Active)
	one := testMeta(1, ring.Active)
	h.installMembers(testMeta(h.local.Incarnation, ring.Joining))
	before := h.installMembers(self, one, testMeta(2, ring.Active))
	_, publish := h.applyMembers(self, one)
	for _, step := range []func(){func() {}, publish} {
		step()
		for shard := range ring.Shards {
			require.True(t, before.Owns(self.Incarnation, shard) || h.Syncing(shard))
		}
	}
}

// A member that has joined during a pause may have writes that no other member has.
func TestReadRepairAsksSourceOfUnpublishedView(t *testing.T) {
	h := newTestShards()
	self, peer, _ := newSyncingPair(t, h)
	h.MarkStale()
	newcomer := testMeta(h.local.Incarnation+2, ring.Active)
	v, publish := h.applyMembers(self, peer, newcomer)
	for _, step := range []func(){func() {}, publish} {
		step()
		for shard := range ring.Shards {
			if v.Owns(self.Incarnation, shard) {
				require.Equal(t, []ring.Member{peer.Member, newcomer.Member}, h.sources(shard))
			}
		}
	}
}

// The store reports the memory of a Clear's watermark before it removes the entries.
func TestSyncDoesNotEndDuringClear(t *testing.T) {
	var onWatermark func()
	h := newTestShardsWith(1<<20, func(int64) {
		if f := onWatermark; f != nil {
			onWatermark = nil
			f()
		}
	})
	_, peer, ns := newSyncingPair(t, h)
	shard := ring.ShardOf(ns.Keyspace, "k")
	response := syncRequest{machineMember(&peer), h.machine.Round(shard)}.response(shard, nil)
	var wg sync.WaitGroup
	isStale := true
	onWatermark = func() {
		wg.Go(func() { h.handleResponse(response, nil) })
		time.Sleep(10 * time.Millisecond) // Virtual time would not advance while a mutex is contended.
		_, isStored := h.store.Peek(ns, "k")
		require.True(t, isStored)
		isStale = h.Synced(shard)
	}
	h.ApplyClear(ns, h.local.HLC.Next(), []int{shard})
	wg.Wait()
	require.False(t, isStale)
	require.True(t, h.Synced(shard))
}

// One merge has added a watermark to the tag table, and has yet to remove the entries. A
// peer's table then seems to have nothing new.
func TestTagMergeWaitsForRemovalOfEntries(t *testing.T) {
	h := newTestShards()
	const peer, seq = 7, 3
	h.tags.applying.Lock()
	var wg sync.WaitGroup
	wg.Go(func() { h.applyTagPage(peer, &protocol.TagPage{Seq: seq}) })
	time.Sleep(10 * time.Millisecond) // Virtual time would not advance while a mutex is contended.
	merged := h.tags.mergedFrom(peer)
	h.tags.applying.Unlock()
	wg.Wait()
	require.Zero(t, merged)
	require.EqualValues(t, seq, h.tags.mergedFrom(peer))
}

// A tag that is deleted again during a merge moves from an earlier page to the final page.
func TestUnfinishedTagMergeIsNoCatchUp(t *testing.T) {
	h := newTestShards()
	const peer = 7
	source := tagtable.New(func() int64 { return 1 << 30 }, func(int64) {})
	tag := protocol.AnyTag(1)
	deleteTag := func(tag protocol.Tag) {
		source.Merge([]protocol.TagRow{{Tag: tag, DeletedAt: h.local.HLC.Next().Time}})
	}
	deleteTag(tag)
	reported := source.SeqOf(1)
	for i := range protocol.Tag(protocol.MaxTagPageRows) {
		deleteTag(protocol.AnyTag(0x100) + i)
	}
	deleteTag(tag)

	for _, isFinal := range []bool{false, true} {
		page, _ := source.Changes(protocol.SyncTags{After: h.tags.mergedFrom(peer)})
		require.True(t, h.applyTagPage(peer, &page))
		require.Greater(t, page.Seq, reported)
		require.Equal(t, isFinal, h.store.Tags.DeletedAt(protocol.TagsOf(tag)) > 0)
		require.Equal(t, isFinal, h.tags.hasCaughtUp(peer, reported))
	}
}

// A member that has seen all owners die marks the shard as synced. It may respond to this node
// before this node has seen the last death.
func TestEmptyResponseOfAnotherNewOwnerIsNoCopy(t *testing.T) {
	h := newTestShards()
	self := testMeta(h.local.Incarnation, ring.Active)
	others := []protocol.NodeMeta{testMeta(1, ring.Active), testMeta(2, ring.Active), testMeta(3, ring.Active)}
	h.installMembers(testMeta(h.local.Incarnation, ring.Joining))
	before := h.installMembers(self, others[0], others[1], others[2])
	h.installMembers(self, others[0], others[1])
	respond := func(shard int, source *protocol.NodeMeta) {
		req := syncRequest{machineMember(source), h.machine.Round(shard)}
		h.recordSyncedSource(req, shard)
		h.handleResponse(req.response(shard, nil), nil)
	}
	checked := 0
	for shard := range ring.Shards {
		if !h.Holds(shard) || !before.Owns(1, shard) || !before.Owns(3, shard) {
			continue
		}
		respond(shard, &others[1])
		require.False(t, h.HasCopy(shard))
		respond(shard, &others[0])
		require.True(t, h.HasCopy(shard))
		checked++
	}
	require.Positive(t, checked)
}

// After a partition, a member may be told that it was declared dead. The other replica on its
// side may still count as synced, because it has not seen the other side yet.
func TestSyncedReplicaConfirmsSuspectEntryOnlyAfterPause(t *testing.T) {
	h := newTestShards()
	_, peer, ns := newSyncingPair(t, h)
	shard := ring.ShardOf(ns.Keyspace, "k")
	request := func() syncRequest { return syncRequest{machineMember(&peer), h.machine.Round(shard)} }
	mustWait := func() bool {
		h.recordSyncedSource(request(), shard)
		return h.resolveSuspect(ns, "k", h.local.HLC.Next(), []uint64{peer.Incarnation})
	}
	h.handleResponse(request().response(shard, nil), nil)
	require.True(t, h.Synced(shard))

	h.DeclaredDead()
	require.True(t, mustWait())
	h.MarkStale()
	require.False(t, mustWait())
}
