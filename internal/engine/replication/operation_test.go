package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

func TestOperationsAreRememberedForTheirTime(t *testing.T) {
	const stamped, copied, failed, unasked, later = 1, 2, 3, 4, 5
	var now time.Duration
	o := newOperations(func() time.Duration { return now })
	v := version.Version{Time: 7}
	o.end(o.begin(stamped), &Write{Write: protocol.Write{Op: stamped}, version: v})
	o.end(o.begin(failed), &Write{Write: protocol.Write{Op: failed}, version: v, Err: protocol.ErrUnavailable})
	require.True(t, o.applied(copied, v))
	require.True(t, o.applied(unasked, v))
	require.Len(t, o.byID, 1, "what ended well has no pointer")

	for id, err := range map[uint64]error{stamped: nil, copied: nil, failed: protocol.ErrUnavailable} {
		require.Nil(t, o.begin(id))
		require.True(t, o.took(id))
		again := &Write{Write: protocol.Write{Op: id}}
		require.Equal(t, id == copied, o.await(t.Context(), again))
		require.Equal(t, v, again.version)
		require.Equal(t, err, again.Err)
	}
	require.False(t, o.applied(copied, v))

	now += operationTime + 1
	require.NotNil(t, o.begin(later))
	require.Len(t, o.byID, 1)
	require.Empty(t, o.settled)
}
