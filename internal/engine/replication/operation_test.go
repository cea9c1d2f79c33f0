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
	o.end(o.begin(assigned), &Write{Write: protocol.Write{OpID: assigned}, version: v})
	o.end(o.begin(failed), &Write{Write: protocol.Write{OpID: failed}, version: v, Err: protocol.ErrUnavailable})
	require.True(t, o.recordReplicated(replicated, v))
	require.True(t, o.recordReplicated(unasked, v))
	require.Len(t, o.byID, 1, "successful operations must be stored in compact form")

	for id, err := range map[uint64]error{assigned: nil, replicated: nil, failed: protocol.ErrUnavailable} {
		require.Nil(t, o.begin(id))
		require.True(t, o.wasApplied(id))
		retry := &Write{Write: protocol.Write{OpID: id}}
		require.Equal(t, id == replicated, o.await(t.Context(), retry))
		require.Equal(t, v, retry.version)
		require.Equal(t, err, retry.Err)
	}
	require.False(t, o.recordReplicated(replicated, v))

	now += operationTTL + 1
	require.NotNil(t, o.begin(later))
	require.Len(t, o.byID, 1)
	require.Empty(t, o.completed)
}
