package replication

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

// A replica that becomes the primary recognizes each increment of a batch.
func TestSummedIncrementIsNotRepeated(t *testing.T) {
	primary := newWriterFixture(t, true)
	b := &batch{preparedKey: preparedKey{primary.ns, "k"}}
	for _, delta := range []int64{1, 20, 300, 4000} {
		add := protocol.Modifier{Increment: true, Delta: delta}
		b.writes = append(b.writes, NewWrite(protocol.Write{Key: "k", Modifier: add}))
	}
	b.first = b.writes[0].Write
	primary.operations.begin(b.writes)
	unwanted := b.writes[3]
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	unwanted.onPrimary.deadline = 1
	unwanted.onPrimary.sender = contextSender{ended}
	base, old := primary.currentValue(primary.ns, "k")
	it, err := primary.commit(b, base, &old, primary.local.HLC.Next())
	require.NoError(t, err)
	require.Equal(t, errAborted, unwanted.Err)
	it.Borrowed = true // Encode the value into the body.
	d := &delivery{batch: []Item{it}, indexes: []int{0}}
	primary.replicator.encodeApply(d, 100)

	for _, fast := range []bool{false, true} {
		replica := newWriterFixture(t, true)
		from := mux.Identity{Incarnation: primary.local.Incarnation}
		req := d.request()
		req.Fields.Digest = replica.local.View.Load().Digest
		if fast {
			_, answered := replica.ApplyFast(&from, &req)
			require.True(t, answered)
		} else {
			replica.ServeApply(t.Context(), from, req)
		}
		for _, w := range b.writes[:3] {
			retry := &Write{Write: w.Write}
			replica.execute(t.Context(), replica.ns, retry.AsBatch())
			require.Equal(t, errOutcomeUnknown, retry.Err)
		}
		e, _ := replica.store.Peek(replica.ns, "k")
		require.Equal(t, "321", string(e.Value))
	}
}
