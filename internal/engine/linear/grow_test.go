package linear

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestJoinsOutpaceShardTransfer adds members faster than shards can be
// transferred. A shard must never move to a set of owners that are all
// unsynced, because it would then be impossible to tell whether the last synced
// copy is complete.
func TestJoinsOutpaceShardTransfer(t *testing.T) {
	long.Test(t)
	synctest.Test(t, func(t *testing.T) {
		const keys = 500
		cs := newTestCluster(t, 3)
		first := cs.all()[0]
		for i := range keys {
			_, err := first.Change(t.Context(), set(fmt.Sprint(i), "v"))
			require.NoError(t, err)
		}
		var stalled sync.Map // incarnations of the members whose transfers are stalled
		cs.delay.Store(new(func(from, _ uint64, op uint8) time.Duration {
			if _, is := stalled.Load(from); is && op == protocol.OpLinearSync {
				return 2 * callTimeout
			}
			return 0
		}))
		for range 4 {
			var quick []*grouptest.Member
			for range 2 {
				quick = append(quick, cs.Start(&grouptest.Member{}))
				stalled.Store(cs.Start(&grouptest.Member{}).Incarnation, true)
			}
			for end := time.Now().Add(time.Second); time.Now().Before(end); time.Sleep(time.Millisecond) {
				for _, m := range quick {
					if p := cs.of[m].placement.Load(); p != nil && len(p.Current().Members) == len(cs.Members) &&
						cs.of[m].Synced() == p.epochNumber() {
						stalled.Store(m.Incarnation, true)
					}
				}
			}
		}
		stalled.Clear()
		time.Sleep(10 * time.Second)
		for _, l := range cs.all() {
			require.Zero(t, l.LostShards())
		}
		for i := range keys {
			require.Equal(t, "v", get(t, first, fmt.Sprint(i)))
		}
	})
}
