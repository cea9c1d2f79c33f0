package linear

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// TestOwnerIsNotReached: a caller is told when a write does not reach an owner that the group still has.
func TestOwnerIsNotReached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 5)
		leader := cs.Living()[0].Group.Stats().Leader
		key := ""
		var primary, other *Caches
		for i := 0; key == "" || primary.Incarnation == leader || other.Incarnation == leader; i++ {
			key = fmt.Sprint(i)
			primary, other = cs.owners(key)
		}
		cs.CutLinks(func(from, to *grouptest.Member) bool {
			return from.Incarnation == primary.Incarnation && to.Incarnation == other.Incarnation
		})
		began := time.Now()
		_, err := primary.Change(t.Context(), set(key, "1"))
		require.ErrorIs(t, err, protocol.ErrUnavailable)
		require.Less(t, time.Since(began), 6*time.Second)
		cs.Heal()
		time.Sleep(time.Second)
		require.Equal(t, "1", get(t, other, key), "it went on")
	})
}

// TestOwnersAreCutOffForAMoment: what both owners of a key have is not given up while they are seen to live.
func TestOwnersAreCutOffForAMoment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 5)
		time.Sleep(5 * time.Second)
		for i := range 100 {
			_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), "1"))
			require.NoError(t, err)
		}
		voters := cs.Living()[0].Group.Stats().Voters
		votes := func(m *grouptest.Member) bool { return slices.Contains(voters, m.Incarnation) }
		cs.CutLinks(func(a, b *grouptest.Member) bool { return votes(a) != votes(b) })
		time.Sleep(3 * time.Second)
		cs.Heal()
		cs.Await(10*time.Second, "all is filled", cs.isFilled)
		for i := range 100 {
			require.Equal(t, "1", get(t, cs.all()[i%5], fmt.Sprint(i)))
		}
	})
}

// TestCallsOfOneThatLeft: callers of a process that has left the group and runs on are answered, also when members come and go.
func TestCallsOfOneThatLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 4)
		time.Sleep(5 * time.Second)
		leaves := cs.Living()[3]
		leaves.State.Store(uint32(ring.Leaving))
		cs.See()
		require.NoError(t, leaves.Group.Leave(t.Context()))
		for i := range 3 {
			cs.Start(&grouptest.Member{})
			time.Sleep(2 * time.Second)
			key := fmt.Sprint(i)
			_, err := cs.of[leaves].Change(t.Context(), set(key, "1"))
			require.NoError(t, err)
			require.Equal(t, "1", get(t, cs.of[leaves], key))
			require.False(t, leaves.Group.Leased())
		}
	})
}

// TestOwnersVanish: what those have who do not answer is not given up, as they may live, until a person says that they
// are dead. Callers are told at once.
func TestOwnersVanish(t *testing.T) {
	for _, come := range []bool{true, false} {
		t.Run(fmt.Sprint("they come again: ", come), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cs := newCaches(t, 5)
				time.Sleep(5 * time.Second)
				for i := range 200 {
					_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), "1"))
					require.NoError(t, err)
				}
				voters := cs.Living()[0].Group.Stats().Voters
				cs.Split(func(m *grouptest.Member) bool { return slices.Contains(voters, m.Incarnation) })
				time.Sleep(5 * time.Second)
				var others []*Caches
				for _, m := range cs.Living() {
					if slices.Contains(voters, m.Incarnation) {
						others = append(others, cs.of[m])
						require.Equal(t, m.Group.Agreed().Present().Number, cs.of[m].Tried())
					}
				}
				took := func() (taken int) {
					for i := range 200 {
						q := set(fmt.Sprint(i), "2")
						q.Cond = true
						began := time.Now()
						if _, err := others[i%3].Change(t.Context(), q); err == nil {
							taken++
						} else if !errors.Is(err, protocol.ErrConflict) {
							require.ErrorIs(t, err, protocol.ErrUnavailable)
							require.Regexp(t, `no answer from \S+ \(.+; if that stays so, call Node.ResetGroup`, err.Error())
							require.Less(t, time.Since(began), 100*time.Millisecond)
						}
					}
					return taken
				}
				require.Zero(t, took())
				if come {
					cs.Heal()
					cs.Await(20*time.Second, "all is filled", cs.isFilled)
					require.Zero(t, took())
					return
				}
				given := 0
				for _, l := range others {
					given += l.GiveUp()
				}
				require.Positive(t, given)
				time.Sleep(5 * time.Second)
				require.Positive(t, took())
				for _, l := range others {
					require.Zero(t, l.Away())
				}
			})
		})
	}
}

// TestReadersOfAnOpenWrite: readers of a key wait for a write that a primary before this one left, and leave nothing behind.
func TestReadersOfAnOpenWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 5)
		leader := cs.Living()[0].Group.Stats().Leader
		name := protocol.Name{Cache: "c"}
		var primary, other *Caches
		for i := 0; name.Key == "" || primary.Incarnation == leader || other.Incarnation == leader; i++ {
			name.Key = fmt.Sprint(i)
			primary, other = cs.owners(name.Key)
		}
		cs.CutLinks(func(from, to *grouptest.Member) bool {
			return from.Incarnation == primary.Incarnation && to.Incarnation == other.Incarnation
		})
		sh := &primary.shards[shardOf(name)]
		left := protocol.LinearEntry{Name: name, Stamp: protocol.LinearVersion{Epoch: 1}, Flags: protocol.FlagPending, Value: []byte("1")}
		sh.mu.Lock()
		primary.put(sh, in(left, primary.Clock.Elapsed()))
		sh.mu.Unlock()
		for range 10 {
			_, err := primary.Get(t.Context(), name, nil)
			require.ErrorIs(t, err, protocol.ErrUnavailable)
		}
		sh.mu.Lock()
		wants := sh.turns[name].wants
		sh.mu.Unlock()
		require.Less(t, wants, 20, "and not one for each time that somebody asked")
		cs.Heal()
		time.Sleep(time.Second)
		require.Equal(t, "1", get(t, other, name.Key))
	})
}

// TestSlowOwnerIsNoLostOne: a shard of which one owner is out of reach is not given up while another one, which has it,
// only takes long to hand it on.
func TestSlowOwnerIsNoLostOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := partsOf(t, newCaches(t, 4))
		_, err := ps.primary.Change(t.Context(), set("a", "1"))
		require.NoError(t, err)
		slow := time.Now().Add(8 * time.Second)
		ps.delay.Store(new(func(_, to uint64, op uint8) time.Duration {
			if to == ps.replica.Incarnation && op == protocol.OpWant && time.Now().Before(slow) {
				return 2 * callTime
			}
			return 0
		}))
		ps.CutLinks(func(from, to *grouptest.Member) bool {
			return (from.Incarnation == ps.primary.Incarnation) != (to.Incarnation == ps.primary.Incarnation)
		})
		for range 1000 {
			time.Sleep(10 * time.Millisecond)
			for _, l := range ps.all() {
				if l != ps.primary {
					sh := &l.shards[ps.number]
					sh.mu.RLock()
					require.False(t, sh.away)
					sh.mu.RUnlock()
				}
			}
		}
		require.Equal(t, "1", get(t, ps.none, "a"))
	})
}
