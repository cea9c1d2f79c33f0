package linear

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// parts are the members of a cluster of four by what they are to one key.
type parts struct {
	*caches
	name                   protocol.Name
	number                 int // of its shard
	primary, replica, none *Caches
}

func partsOf(t *testing.T, cs *caches) parts {
	name := protocol.Name{Cache: "c", Key: "a"}
	ps := parts{caches: cs, name: name, number: shardOf(name)}
	for _, l := range cs.all() {
		switch p := l.plan.Load(); {
		case p.isPrimary(l.Incarnation, ps.number):
			ps.primary = l
		case p.present().view.Owns(l.Incarnation, ps.number):
			ps.replica = l
		default:
			ps.none = l
		}
	}
	require.NotNil(t, ps.none)
	return ps
}

func value(takes time.Duration, loads *atomic.Int64) Loader {
	return func(context.Context) (protocol.LinearEntry, error) {
		loads.Add(1)
		time.Sleep(takes)
		return protocol.LinearEntry{Value: []byte("v")}, nil
	}
}

// TestLoadBesideAFill: an owner that has yet to get the key's shard does not end the wait for a load.
func TestLoadBesideAFill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := partsOf(t, newCaches(t, 4))
		sh := &ps.replica.shards[ps.number]
		sh.mu.Lock()
		sh.filled = false
		sh.mu.Unlock()
		var loads atomic.Int64
		var gets sync.WaitGroup
		for _, l := range []*Caches{ps.primary, ps.none} {
			gets.Go(func() {
				got, err := l.Get(t.Context(), ps.name, value(8*time.Second, &loads))
				require.NoError(t, err)
				require.Equal(t, "v", string(got.Value))
			})
			time.Sleep(100 * time.Millisecond)
		}
		gets.Wait()
		require.EqualValues(t, 1, loads.Load())
	})
}

// An earlier attempt of a Get arrives while its load runs, and after a Delete. The load is not kept for that.
func TestLateQuestionBesideALoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, ps := t.Context(), partsOf(t, newCaches(t, 4))
		q := &protocol.Find{Name: ps.name, Epoch: ps.primary.plan.Load().number(), First: true, Load: newID()}
		a := ps.primary.find(ctx, q)
		require.EqualValues(t, protocol.AnswerLoad, a.Kind)
		_, err := ps.none.load(ctx, ps.name, a.Cell.Op, func(context.Context) (protocol.LinearEntry, error) {
			_, err := ps.replica.Change(ctx, &protocol.Change{LinearEntry: protocol.LinearEntry{Name: ps.name, Flags: protocol.FlagTombstone}})
			ps.primary.find(ctx, q)
			return protocol.LinearEntry{Value: []byte("old")}, err
		}, true)
		require.NoError(t, err)
		got, err := ps.none.Get(ctx, ps.name, nil)
		require.NoError(t, err)
		require.False(t, got.Found)
	})
}

// TestMissBesideASilentReplica: the primary has a key loaded at once, whichever owner says nothing.
func TestMissBesideASilentReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := partsOf(t, newCaches(t, 4))
		ps.delay.Store(new(func(from, to uint64, _ uint8) time.Duration {
			if from == ps.none.Incarnation && to == ps.replica.Incarnation {
				return time.Hour
			}
			return 0
		}))
		var loads atomic.Int64
		for range 10 {
			began := time.Now()
			_, err := ps.none.Get(t.Context(), ps.name, func(context.Context) (protocol.LinearEntry, error) {
				loads.Add(1)
				return protocol.LinearEntry{Flags: protocol.FlagPassing, Value: []byte("v")}, nil
			})
			require.NoError(t, err)
			require.Less(t, time.Since(began), 50*time.Millisecond)
		}
		require.EqualValues(t, 10, loads.Load())
	})
}

// TestLoadWhoseStoreTakesLong: no other member loads a key while its value is on its way to all owners.
func TestLoadWhoseStoreTakesLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := partsOf(t, newCaches(t, 4))
		whole := time.Now().Add(1500 * time.Millisecond)
		ps.delay.Store(new(func(from, _ uint64, op uint8) time.Duration {
			if from == ps.primary.Incarnation && op == protocol.OpHold {
				return max(time.Until(whole), 0)
			}
			return 0
		}))
		var loads atomic.Int64
		var gets sync.WaitGroup
		for _, l := range ps.all() {
			gets.Go(func() {
				_, err := l.Get(t.Context(), ps.name, value(50*time.Millisecond, &loads))
				require.NoError(t, err)
			})
		}
		gets.Wait()
		require.EqualValues(t, 1, loads.Load())
	})
}

// TestNoTimerStaysBehind: a read that took long leaves nothing behind when it has its answer.
func TestNoTimerStaysBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := partsOf(t, newCaches(t, 4))
		var looks atomic.Int64
		ps.overdue.Store(new(func(time.Time) time.Duration {
			looks.Add(1)
			return 5 * time.Millisecond
		}))
		ps.delay.Store(new(func(_, _ uint64, op uint8) time.Duration {
			if op == protocol.OpFind {
				return 20 * time.Millisecond
			}
			return 0
		}))
		_, err := ps.none.Get(t.Context(), ps.name, nil)
		require.NoError(t, err)
		before := looks.Load()
		time.Sleep(time.Minute)
		require.Equal(t, before, looks.Load())
	})
}

// TestLoadAcrossEpochs: when a member dies, a long load begins once more at most, however many steps the group takes to
// remove that member.
func TestLoadAcrossEpochs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 5)
		ps := partsOf(t, cs)
		var loads atomic.Int64
		var gets sync.WaitGroup
		for i := range 10 {
			gets.Go(func() {
				got, err := []*Caches{ps.primary, ps.replica}[i%2].Get(t.Context(), ps.name, value(8*time.Second, &loads))
				require.NoError(t, err)
				require.Equal(t, "v", string(got.Value))
			})
		}
		time.Sleep(time.Second)
		for _, m := range cs.Living() {
			if cs.of[m] == ps.none {
				cs.Kill(m)
			}
		}
		cs.See()
		gets.Wait()
		require.LessOrEqual(t, loads.Load(), int64(2))
	})
}
