package gossip

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestMassFailureIsDetectedQuickly checks that the survivors of a mass failure
// probe the dead members in parallel, however few survivors there are.
func TestMassFailureIsDetectedQuickly(t *testing.T) {
	long.Test(t)
	ends := map[string]func(n *network, p *peer){
		"killed":   (*network).kill,
		"vanished": func(n *network, p *peer) { n.isolate(p, true) },
	}
	for name, end := range ends {
		for _, left := range []int{1, 2, 10, 20} {
			t.Run(fmt.Sprint(name, ", left ", left), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					n := newNetwork(t)
					all := n.cluster(21)
					time.Sleep(10 * time.Second)
					for _, p := range all[left:] {
						end(n, p)
					}
					took := n.waitConverged(3*time.Second, all[:left])
					t.Logf("noticed after %v", took)
					n.requireStable(5*time.Second, all[:left])
				})
			})
		}
	}
}

// TestSweepAcceptsRelayedAcks checks that members are not suspected when direct
// pings fail but indirect pings succeed.
func TestSweepAcceptsRelayedAcks(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(6)
		for i, p := range all { // Cut the links between opposite members of a ring.
			for j, q := range all {
				if d := (i - j + 6) % 6; d != 1 && d != 5 && d != 0 && (i+j)%2 == 1 {
					n.setAction(p, q, drop)
				}
			}
		}
		n.requireStable(time.Minute, all)
		for _, p := range all {
			for _, m := range p.Members() {
				require.False(t, m.Suspect, "%s suspects %s", p.name, m.Name)
			}
		}
	})
}

// TestSweepAfterPause checks that resetPings, which runs after a process pause,
// prevents the sweep from acting on pings that were sent before the pause.
func TestSweepAfterPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(2)
		table := all[0].table
		table.recordPing(all[1].name, time.Now().Add(-time.Hour))
		plan := table.planSweep(time.Now(), table.timing.interval)
		require.Equal(t, []string{all[1].name}, plan.pingIndirect)
		table.resetPings()
		require.Equal(t, sweepPlan{}, table.planSweep(time.Now(), table.timing.interval))
	})
}

// TestSweepMessages checks that the sweep's messages are valid, and that a
// member refutes a suspicion that the sweep has raised.
func TestSweepMessages(t *testing.T) {
	for _, b := range [][]byte{
		pingPacket(sweepSeqBit|7, testName, testName),
		indirectPingPacket(sweepSeqBit|7, testName, testName),
		suspectPacket(7, testName, testName),
	} {
		require.NoError(t, validatePacket(b, func(m message) {
			require.Equal(t, testName, string(m.node))
			require.True(t, m.seq == sweepSeqBit|7 || m.incarnation == 7)
		}))
	}
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(3)
		before := all[1].table.members[all[1].name]
		require.NotNil(t, before)
		inc := func() uint64 {
			all[0].table.mu.Lock()
			defer all[0].table.mu.Unlock()
			return all[0].table.members[all[1].name].incarnation
		}
		was := inc()
		require.NotZero(t, was)
		all[0].suspect(all[1].name, uint32(was))
		time.Sleep(time.Millisecond)
		require.True(t, all[0].Members()[1].Suspect)
		time.Sleep(time.Second)
		require.Greater(t, inc(), was, "the suspect must have refuted")
		require.False(t, all[0].Members()[1].Suspect)
		n.requireStable(3*time.Second, all)
	})
}
