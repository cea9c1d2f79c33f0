package linearizable

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

func followersOf(w *grouptest.Cluster, leader *grouptest.Member) []*grouptest.Member {
	return slices.DeleteFunc(w.Alive(), func(m *grouptest.Member) bool { return m == leader })
}

func TestIsolatedLeaderServesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 3)
		leader := leaderOf(w)
		w.Partition(func(m *grouptest.Member) bool { return m == leader })
		written := make(chan error, 1)
		go func() { written <- leader.Execute("a") }()
		require.ErrorIs(t, leader.Group.Read(t.Context(), func(group.Machine, time.Duration) {}), group.ErrRejected)
		require.ErrorIs(t, <-written, group.ErrInDoubt)
	})
}

func TestLeaderNeedsMinMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 2)
		w.Start(&grouptest.Member{Settings: group.Settings{MinMembers: 4}})
		time.Sleep(3 * time.Second)
		require.ErrorIs(t, leaderOf(w).Execute("a"), group.ErrRejected)
	})
}

func TestOutdatedCommandIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader := leaderOf(newGroup(t, 2))
		for name, change := range map[string]func(*protocol.LogPosition){
			"generation": func(p *protocol.LogPosition) { p.Generation++ },
			"term":       func(p *protocol.LogPosition) { p.Term-- },
			"age":        func(p *protocol.LogPosition) { p.Time -= 10 * time.Second },
		} {
			sent := leader.Group.LeaderPosition()
			change(&sent)
			_, err := leader.Group.Execute(t.Context(), sent, []byte("a"))
			require.ErrorIs(t, err, group.ErrRejected, name)
		}
		require.Empty(t, leader.Applied())
	})
}

// Two of four voters die. One survivor has missed the last command, and the other does not
// know that it was committed.
func TestRecoveryKeepsAcknowledgedCommands(t *testing.T) {
	for _, reset := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := grouptest.New(t, 0)
			w.Settings.MinMembers = 4 // Otherwise only three members vote.
			for range 4 {
				w.Start(&grouptest.Member{})
			}
			w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
			leader := leaderOf(w)
			followers := followersOf(w, leader)
			want := strings.Repeat("many pages ", 10_000)
			require.NoError(t, leader.Execute(want))
			w.CutLinks(func(_, to *grouptest.Member) bool { return to == followers[0] })
			require.NoError(t, leader.Execute("last"))
			w.Kill(leader)
			w.Kill(followers[2])
			time.Sleep(time.Second)
			w.Heal()
			if reset {
				require.NoError(t, followers[0].Group.Reset(t.Context()))
			} else {
				w.Start(&grouptest.Member{Replaces: leader})
				w.Start(&grouptest.Member{Replaces: followers[2]})
			}
			w.Await(5*time.Second, "all members have both commands", func() bool {
				return !slices.ContainsFunc(w.Alive(), func(m *grouptest.Member) bool {
					return m.Applied() != want+"last"
				})
			})
		})
	}
}

// The drift of a follower's clock must not accumulate, or its election would expire
// entries early.
func TestLogTimeFollowsTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		for _, rate := range []float64{0.98, 1.02, 1.02} {
			w.Start(&grouptest.Member{ClockRate: rate})
		}
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		leader := leaderOf(w)
		require.NoError(t, leader.Execute("a"))
		time.Sleep(20 * time.Second)
		before := leader.Group.LeaderPosition().Time
		w.Kill(leader)
		time.Sleep(3 * time.Second)
		require.InDelta(t, 3, (leaderOf(w).Group.LeaderPosition().Time - before).Seconds(), 0.1)
	})
}

func TestWindowFollowsTheLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		window := grouptest.New(t, 1).Members[0].Group.NewWindow(1<<10, 1<<20)
		for _, link := range []struct {
			latency time.Duration
			rate    int // bytes per second
		}{{0, 1e6}, {0, 20e6}, {0, 64e3}, {200 * time.Millisecond, 10e6}} {
			transfer := func() time.Duration { return time.Duration(window.Size * 1e9 / link.rate) }
			for range 30 {
				window.Observe(window.Size, link.latency+transfer())
			}
			require.InDelta(t, 50, transfer().Milliseconds(), 25, "%v", link)
		}
	})
}
