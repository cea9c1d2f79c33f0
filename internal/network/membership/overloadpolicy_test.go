package membership

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A loadPhase is a period with constant scheduler lag.
type loadPhase struct {
	length  time.Duration
	percent time.Duration // share of the time that is lost
	blocked bool          // whether the other members cannot take over
	stalled bool          // whether a handoff makes no progress
}

// changesOf runs a policy through phases, and lists the changes of its state. A handoff
// ends at once, or fails after 30 seconds if it is stalled.
func changesOf(phases ...loadPhase) (changes []string) {
	names := []string{"calm", "lagging", "handoff", "aside", "blocked"}
	var p overloadPolicy
	var now, changedAt time.Duration
	for _, phase := range phases {
		verdict := protocol.HandingOff
		if phase.blocked {
			verdict = protocol.NoSpareMembers
		}
		for end := now + phase.length; now < end; now += lagCheckInterval {
			before := p.state
			if before == protocol.HandingOff && now-changedAt >= 30*time.Second {
				p.takeBackShards(now)
			}
			p.update(now, lagWindow*phase.percent/100, func() protocol.Overload { return verdict })
			if p.state == protocol.HandingOff && !phase.stalled {
				p.steppedAside()
			}
			if after := p.state; after != before {
				changedAt = now
				changes = append(changes, fmt.Sprint(names[after], " ", now))
			}
		}
	}
	return changes
}

func TestOverloadPolicy(t *testing.T) {
	const s = time.Second
	busy := func(d time.Duration) loadPhase { return loadPhase{length: d, percent: 90} }
	calm := func(d time.Duration) loadPhase { return loadPhase{length: d} }
	stalled := func(p loadPhase) loadPhase {
		p.stalled = true
		return p
	}
	spike := loadPhase{length: 10 * s, percent: 90, blocked: true}
	for name, tc := range map[string]struct {
		phases []loadPhase
		want   []string
	}{
		"moderate lag": {[]loadPhase{{length: time.Minute, percent: 40}}, []string{"lagging 0s"}},
		"one long stop": {
			[]loadPhase{busy(lagWindow), calm(time.Minute)},
			[]string{"lagging 0s", "calm 3.75s"},
		},
		"load that comes and goes": {
			[]loadPhase{busy(4 * s), calm(10 * s), busy(s), calm(10 * s), busy(s), calm(20 * s)},
			[]string{"lagging 0s", "aside 2.5s", "calm 40.75s"},
		},
		"a relapse doubles the wait": {
			[]loadPhase{busy(4 * s), calm(16 * s), busy(4 * s), calm(time.Minute)},
			[]string{"lagging 0s", "aside 2.5s", "calm 18.75s", "lagging 20s", "aside 22.5s", "calm 53.75s"},
		},
		"an old overload is forgotten": {
			[]loadPhase{busy(4 * s), calm(296 * s), busy(4 * s), calm(time.Minute)},
			[]string{"lagging 0s", "aside 2.5s", "calm 18.75s", "lagging 5m0s", "aside 5m2.5s", "calm 5m18.75s"},
		},
		"a calm member abandons its handoff": {
			[]loadPhase{stalled(busy(4 * s)), stalled(calm(16 * s)), busy(6 * s)},
			[]string{"lagging 0s", "handoff 2.5s", "calm 18.75s", "lagging 20s", "aside 25s"},
		},
		"each failed handoff doubles the delay": {
			[]loadPhase{stalled(busy(80 * s))},
			[]string{
				"lagging 0s", "handoff 2.5s", "lagging 32.5s", "handoff 37.5s", "lagging 1m7.5s", "handoff 1m17.5s",
			},
		},
		"a failed handoff is no relapse": {
			[]loadPhase{stalled(busy(35 * s)), busy(5 * s), calm(time.Minute)},
			[]string{"lagging 0s", "handoff 2.5s", "lagging 32.5s", "aside 37.5s", "calm 54.75s"},
		},
		"an old failure is forgotten": {
			[]loadPhase{stalled(busy(35 * s)), calm(265 * s), busy(4 * s)},
			[]string{"lagging 0s", "handoff 2.5s", "lagging 32.5s", "calm 36.75s", "lagging 5m0s", "aside 5m2.5s"},
		},
		"the last member of a spike": {
			[]loadPhase{spike, busy(2 * s), calm(10 * s)},
			[]string{"lagging 0s", "blocked 2.5s", "calm 13.75s"},
		},
		"overload that outlasts a spike": {
			[]loadPhase{spike, busy(10 * s)},
			[]string{"lagging 0s", "blocked 2.5s", "aside 12.5s"},
		},
	} {
		require.Equal(t, tc.want, changesOf(tc.phases...), name)
	}
}

func TestMaxAside(t *testing.T) {
	for active, want := range []int{0, 0, 1, 1, 1, 1, 2, 2, 2, 3} {
		require.Equal(t, want, maxAside(active), "%d active members", active)
	}
}

// TestRecall checks that only the oldest members stay aside if too many have stepped aside.
func TestRecall(t *testing.T) {
	member := func(id uint64, aside bool) protocol.NodeMeta {
		return protocol.NodeMeta{Incarnation: id, State: ring.Active, Aside: aside}
	}
	for self, staysAside := range map[uint64]bool{1: true, 3: false} {
		members := []protocol.NodeMeta{member(self, true), member(2, true), member(4, false)}
		require.Equal(t, !staysAside, isRecalled(members, 1))
	}
	pair := []protocol.NodeMeta{member(1, true), member(2, false)}
	require.False(t, isRecalled(pair, 1))
	require.True(t, isRecalled(pair, 2), "written values need two owners")
}

// TestMaxShardsChangesRarely fills a member of a large cluster, and counts the gossip updates.
func TestMaxShardsChangesRarely(t *testing.T) {
	const owned = 80
	published := 0
	updates := 0
	for headroom := 1000.0; headroom > 1; headroom *= 0.999 {
		next := nextMaxShards(published, owned, headroom)
		if next != published {
			published = next
			updates++
		}
		if published != 0 {
			require.LessOrEqual(t, float64(published), (owned*headroom+1)*1.02, "the room must not be overstated")
		}
	}
	require.Less(t, updates, 80)
}
