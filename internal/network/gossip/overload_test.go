package gossip

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// A slowLink delays every packet, as the scheduler of an overloaded machine does.
type slowLink struct {
	Link
	delay   func() time.Duration
	pending *sync.WaitGroup
}

func (l slowLink) Send(to Peer, packet []byte) error {
	l.pending.Go(func() {
		time.Sleep(l.delay())
		_ = l.Link.Send(to, packet)
	})
	return nil
}

// overloadedCluster starts a cluster that is overloaded after its first ten
// seconds. Packets then take 600 ms, and the members report the given slowdown.
func overloadedCluster(t *testing.T, members, slowdown int) (*network, []*peer) {
	n := newNetwork(t)
	pending := new(sync.WaitGroup)
	start := time.Now()
	t.Cleanup(pending.Wait)
	whenOverloaded := func(value int) int {
		if time.Since(start) < 10*time.Second {
			return 0
		}
		return value
	}
	all := n.cluster(members, func(c *Config) {
		c.Link = slowLink{c.Link, func() time.Duration { return time.Duration(whenOverloaded(600e6)) }, pending}
		c.Slowdown = func(int) int { return max(1, whenOverloaded(slowdown)) }
	})
	time.Sleep(10*time.Second - time.Since(start))
	return n, all
}

// traffic returns the number of packets sent and of streams opened so far.
func (n *network) traffic() (packets, streams int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, count := range n.opened {
		streams += count
	}
	return n.sent, streams
}

// TestOverloadedMembersDoLess checks that late acks cause neither extra packets
// nor extra streams if the members know that they are overloaded.
func TestOverloadedMembersDoLess(t *testing.T) {
	long.Medium(t)
	const members, seconds = 12, 20
	traffic := func(slowdown int) (packets, streams int) {
		synctest.Test(t, func(t *testing.T) {
			n, all := overloadedCluster(t, members, slowdown)
			time.Sleep(time.Second)
			packetsBefore, streamsBefore := n.traffic()
			if slowdown > 1 {
				n.requireStable(seconds*time.Second, all)
			} else {
				time.Sleep(seconds * time.Second)
			}
			packets, streams = n.traffic()
			packets -= packetsBefore
			streams -= streamsBefore
		})
		return packets, streams
	}
	packets, streams := traffic(8)
	require.LessOrEqual(t, packets, members*seconds*11, "five pings and five acks per member and second")
	require.LessOrEqual(t, streams, members*3, "only the periodic push/pulls")

	_, fallbacks := traffic(1)
	require.Greater(t, fallbacks, 10*streams, "the delay should make memberlist's own probes fail")
}

// TestOverloadedMembersDetectFailures checks that overload only delays the
// detection of a silent member.
func TestOverloadedMembersDetectFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, all := overloadedCluster(t, 12, 8)
		n.isolate(all[0], true)
		n.waitConverged(30*time.Second, all[1:])
	})
}

// TestGracePeriod checks which members get extra time after memberlist has
// declared them dead.
func TestGracePeriod(t *testing.T) {
	lag := func(c *Config) { c.SchedulerLag = func(time.Duration) time.Duration { return time.Second } }
	tests := map[string]struct {
		mutate []func(*Config)
		want   time.Duration
	}{
		"no lag": {nil, 0},
		"lag":    {[]func(*Config){lag}, time.Second},
		"lag and slowdown": {
			[]func(*Config){lag, func(c *Config) { c.Slowdown = func(int) int { return 3 } }}, 3 * time.Second,
		},
		"lag, but the member has exited": {
			[]func(*Config){lag, func(c *Config) { c.IsGone = func(string) bool { return true } }}, 0,
		},
		"member keeps sending": {
			[]func(*Config){func(c *Config) { c.IsSending = func(string, []byte) bool { return true } }},
			10 * time.Second,
		},
		"member responded during the suspicion": {
			[]func(*Config){func(c *Config) { c.SinceLastSeen = func(string) time.Duration { return time.Second } }},
			400 * time.Millisecond,
		},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(2, test.mutate...)
				time.Sleep(time.Second)
				n.isolate(all[1], true)
				all[0].suspect(all[1].name, 1<<20)
				took := n.waitConverged(20*time.Second, all[:1])
				require.InDelta(t, all[0].timing.suspicion+test.want, took, float64(10*time.Millisecond))
			})
		})
	}
}

// TestCrashedMemberIsNoPartOfMajority checks that a process that is not steady keeps a
// silent member if the only other member has crashed just before the declaration of death.
// The process would otherwise remove both members, and serve on its own.
func TestCrashedMemberIsNoPartOfMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(3, func(c *Config) {
			c.IsSteady = func() bool { return false }
			c.SchedulerLag = func(time.Duration) time.Duration { return 300 * time.Millisecond }
		})
		time.Sleep(time.Second)
		n.isolate(all[1], true)
		all[0].suspect(all[1].name, 1<<20)
		time.Sleep(all[0].timing.suspicion - 100*time.Millisecond)
		n.isolate(all[2], true)
		time.Sleep(10 * time.Second)
		require.Len(t, all[0].list(), 3)
	})
}

// TestGracePeriodLastsThroughOverload checks that an overloaded process keeps a member
// whose silence is explained by scheduler lag, and removes it after the overload.
func TestGracePeriodLastsThroughOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const overload = 8 * time.Second
		start := time.Now()
		n := newNetwork(t)
		all := n.cluster(2, func(c *Config) {
			c.SinceLastSeen = func(string) time.Duration { return time.Since(start) }
			c.SchedulerLag = func(window time.Duration) time.Duration {
				elapsed := time.Since(start)
				return max(0, min(elapsed, overload)-max(0, elapsed-window))
			}
		})
		n.isolate(all[1], true)
		n.waitConverged(2*overload, all[:1])
		require.InDelta(t, overload+all[0].timing.suspicion, time.Since(start), float64(all[0].timing.interval))
	})
}

// A recordingLink records the recipients of packets.
type recordingLink struct {
	Link
	recipients *sync.Map
}

func (l recordingLink) Send(to Peer, packet []byte) error {
	l.recipients.Store(to.Name, true)
	return l.Link.Send(to, packet)
}

// TestBroadcastsUseConnectedMembers checks that a member sends probes and
// broadcasts only to the members that it may contact, without suspecting the
// remaining members, and that its broadcasts still reach all members.
func TestBroadcastsUseConnectedMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		// No member contacts the last member first, so the last member has no
		// reason to respond to any member but the first.
		const last = "000000000000000c"
		first := n.add()
		all := []*peer{first}
		for range 10 {
			all = append(all, n.add(func(c *Config) { c.MayContact = func(name string) bool { return name != last } }))
		}
		var recipients sync.Map
		all = append(all, n.add(func(c *Config) {
			c.Link = recordingLink{c.Link, &recipients}
			c.MayContact = func(name string) bool { return name == first.name }
		}))
		require.Equal(t, last, all[11].name)
		for _, p := range all[1:] {
			require.NoError(t, p.Join(t.Context(), first.addr))
		}
		n.waitConverged(5*time.Second, all)
		n.requireStable(10*time.Second, all)
		for name := range recipients.Range {
			require.Equal(t, first.name, name)
		}
	})
}
