package repair

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
)

// newComparedPair returns a member that has deleted a tag, and has compared its tag table with
// the table of its only peer.
func newComparedPair(t *testing.T) (h *Shards, peer ring.Member) {
	h = newTestShards()
	other := testMeta(h.local.Incarnation+1, ring.Active)
	h.installMembers(testMeta(h.local.Incarnation, ring.Active), other)
	h.store.Tags.Merge([]protocol.TagRow{{Tag: 5, DeletedAt: h.local.HLC.Next().Time}})
	require.Len(t, h.takeDueTagPeers(), 1)
	require.Empty(t, h.takeDueTagPeers())
	return h, other.Member
}

// Two tables that have dropped different rows never get the same digest.
func TestTagComparisonsEndDespiteDifferentTables(t *testing.T) {
	h, peer := newComparedPair(t)
	for _, digest := range []uint64{1, 2} {
		req := mux.Request{Body: protocol.SyncTags{Digest: digest}.Encode()}
		h.ServeSyncTags(mux.Identity{Incarnation: peer.Incarnation}, req)
		require.Len(t, h.takeDueTagPeers(), 1, "the peer's table has changed")
		h.ServeSyncTags(mux.Identity{Incarnation: peer.Incarnation}, req)
		require.Empty(t, h.takeDueTagPeers())
	}
}

func TestSkippedTagDeletionIsFetchedAgain(t *testing.T) {
	h, peer := newComparedPair(t)
	page := protocol.TagPage{Seq: 1}
	page.Deletions.Rows = []protocol.TagRow{{Tag: 6, DeletedAt: version.After(h.local.HLC.Read(), time.Hour)}}
	require.False(t, h.applyTagPage(peer.Incarnation, &page))
	require.Len(t, h.takeDueTagPeers(), 1)
	require.Zero(t, h.tags.mergedFrom(peer.Incarnation))
}
