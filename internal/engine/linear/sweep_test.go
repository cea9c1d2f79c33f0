package linear

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// TestLoadsLeaveNothing: nothing is remembered for good of loads whose value was not kept, or whose loader is gone.
func TestLoadsLeaveNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 1)
		l := cs.all()[0]
		for i := range 10 {
			_, err := l.Get(t.Context(), protocol.Name{Cache: "c", Key: fmt.Sprint(i)}, func(context.Context) (protocol.LinearEntry, error) {
				return protocol.LinearEntry{Flags: protocol.FlagPassing}, nil
			})
			require.NoError(t, err)
			a := l.find(t.Context(), &protocol.Find{Name: protocol.Name{Cache: "gone", Key: fmt.Sprint(i)}, Epoch: l.plan.Load().number(), Load: newID()})
			require.Equal(t, protocol.AnswerLoad, a.Kind)
		}
		time.Sleep(rememberTime + time.Second)
		for i := range l.shards {
			sh := &l.shards[i]
			sh.mu.RLock()
			require.Empty(t, sh.attempts)
			require.Empty(t, sh.traces)
			require.Empty(t, sh.flights)
			require.Empty(t, sh.loads)
			require.Zero(t, sh.due)
			sh.mu.RUnlock()
		}
	})
}

// TestManyWritesOfOneKey: another member gets a shard however often it was written in the last minute.
func TestManyWritesOfOneKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 1)
		l := cs.all()[0]
		_, err := l.Change(t.Context(), set("a", "1"))
		require.NoError(t, err)
		sh := &l.shards[shardOf(protocol.Name{Cache: "c", Key: "a"})]
		sh.mu.Lock()
		for range protocol.MaxBatchItems {
			sh.remember(newID(), trace{at: l.Clock.Elapsed()})
		}
		sh.mu.Unlock()
		cs.Start(&grouptest.Member{})
		cs.Await(5*time.Second, "all is filled", cs.isFilled)
	})
}

// A copy of an expired cell is expired when it arrives, however coarse the clock is.
func TestExpiredCellArrivesExpired(t *testing.T) {
	c := &cell{expires: time.Second}
	require.True(t, in(c.out(time.Minute), time.Hour).expired(time.Hour))
	require.False(t, in(c.out(time.Millisecond), time.Hour).expired(time.Hour))
}
