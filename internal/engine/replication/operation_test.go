package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

func TestOperationLogRetention(t *testing.T) {
	const assigned, replicated, failed, unasked, later = 1, 2, 3, 4, 5
	var now time.Duration
	o := newOperationLog(func() time.Duration { return now })
	v := version.Version{Time: 7}
	execute := func(id uint64, err error) {
		w := o.beginOne(id)
		w.SetResult(v, err)
		o.end(w.AsBatch())
	}
	execute(assigned, nil)
	execute(failed, protocol.ErrUnavailable)
	require.True(t, o.recordReplicated(replicated, v))
	require.True(t, o.recordReplicated(unasked, v))
	require.Len(t, o.byID, 1, "successful operations must be stored in compact form")

	for id, err := range map[uint64]error{assigned: nil, replicated: nil, failed: protocol.ErrUnavailable} {
		require.Nil(t, o.beginOne(id))
		require.True(t, o.wasApplied(id))
		retry := &Write{OpID: id}
		require.Equal(t, id == replicated, o.await(t.Context(), retry))
		require.Equal(t, v, retry.version)
		require.Equal(t, err, retry.Err)
	}
	require.False(t, o.recordReplicated(replicated, v))

	now += operationTTL + 1
	execute(later, nil)
	require.Empty(t, o.byID)
	require.Equal(t, 1, o.finished.len())
}

func TestOperationLogKeepsNewestOperations(t *testing.T) {
	o := newOperationLog(func() time.Duration { return 0 })
	running := newOperationID()
	require.NotNil(t, o.beginOne(running))
	ids := make([]uint64, 3*maxOperations)
	for i := range ids {
		ids[i] = newOperationID()
		o.recordReplicated(ids[i], version.Version{Time: uint64(i + 1)})
	}
	for i, id := range ids {
		var want version.Version
		if i >= len(ids)-maxOperations {
			want.Time = uint64(i + 1)
		}
		if got := o.versionOf(t.Context(), id); got != want {
			t.Fatalf("operation %d has version %v, want %v", i, got, want)
		}
	}
	require.True(t, o.contains(running))
}
