package repair

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

func asideMeta(incarnation uint64) protocol.NodeMeta {
	m := testMeta(incarnation, ring.Active)
	m.Aside = true
	return m
}

// Member 2 becomes a replica some time after this node has stepped aside.
func TestLateSuccessor(t *testing.T) {
	tests := map[string]struct {
		other       protocol.NodeMeta
		after       time.Duration
		isSuccessor bool
	}{
		"orphan is up to date": {testMeta(1, ring.Active), time.Millisecond, true},
		"orphan is outdated":   {testMeta(1, ring.Active), time.Minute, false},
		"shard had no replica": {asideMeta(1), time.Minute, true},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newTestShards()
				self := h.local.Incarnation
				h.installMembers(testMeta(self, ring.Joining))
				h.installMembers(test.other, asideMeta(2), testMeta(self, ring.Active))
				h.installMembers(test.other, asideMeta(2), asideMeta(self))
				time.Sleep(test.after)
				h.installMembers(test.other, testMeta(2, ring.Active), asideMeta(self))
				time.Sleep(time.Minute)
				require.Equal(t, test.isSuccessor, h.HasDataFor(2, 0))
			})
		})
	}
}

// Retained entries are never served without the writes of the successor, even if the successor
// is no longer a recent replica.
func TestRetainedShardSyncsFromExcludedSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestShards()
		self := h.local.Incarnation
		h.installMembers(testMeta(self, ring.Joining))
		h.installMembers(testMeta(1, ring.Active), asideMeta(2), testMeta(self, ring.Active))
		h.installMembers(testMeta(1, ring.Active), asideMeta(2), asideMeta(self))
		time.Sleep(time.Minute)
		h.installMembers(asideMeta(1), asideMeta(2), asideMeta(self))
		time.Sleep(time.Minute)
		h.installMembers(asideMeta(1), asideMeta(self))
		h.installMembers(asideMeta(1), testMeta(self, ring.Active))
		require.Contains(t, h.retained, 0)
		require.Equal(t, []uint64{1}, h.pendingSources(0))
	})
}
