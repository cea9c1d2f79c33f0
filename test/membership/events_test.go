package membership

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// An eventMirror reconstructs a node's member list and shard count from the
// node's events.
type eventMirror struct {
	mu         sync.Mutex
	members    map[uint64]peercache.Member
	owned      int // number of shards owned
	violations []string
}

// events resets the mirror and returns the callbacks to configure on a new
// node.
func (r *eventMirror) events() *peercache.Events {
	r.members = make(map[uint64]peercache.Member)
	r.owned = 0
	expect := func(ok bool, format string, args ...any) {
		if !ok {
			r.violations = append(r.violations, fmt.Sprintf(format, args...))
		}
	}
	return &peercache.Events{
		MemberJoined: func(m peercache.Member) {
			r.mu.Lock()
			defer r.mu.Unlock()
			_, known := r.members[m.Incarnation]
			expect(!known, "%v joined twice", m)
			r.members[m.Incarnation] = m
		},
		MemberChanged: func(before, after peercache.Member) {
			r.mu.Lock()
			defer r.mu.Unlock()
			expect(
				r.members[after.Incarnation] == before,
				"%v changed from %v, was %v",
				after,
				before,
				r.members[after.Incarnation],
			)
			expect(before != after, "MemberChanged for %v without a change", after)
			r.members[after.Incarnation] = after
		},
		MemberLeft: func(m peercache.Member) {
			r.mu.Lock()
			defer r.mu.Unlock()
			expect(r.members[m.Incarnation] == m, "%v left, was %v", m, r.members[m.Incarnation])
			delete(r.members, m.Incarnation)
		},
		TableChanged: func(change peercache.TableChange) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.owned += change.Gained - change.Lost
		},
	}
}

// requireMatches fails the test if the mirror saw an inconsistent event or
// differs from the state of n.
func (r *eventMirror) requireMatches(t *testing.T, n *peercache.Node) {
	t.Helper()
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	require.Empty(t, r.violations)
	members := slices.SortedFunc(maps.Values(r.members), func(a, b peercache.Member) int {
		return cmp.Compare(a.Incarnation, b.Incarnation)
	})
	require.Equal(t, n.Members(), members)
	require.Equal(t, n.Stats().ShardsOwned, r.owned)
}

func TestEventsReportAllMembershipChanges(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		mirrors := make([]eventMirror, 4)
		c := peercachetest.NewCluster(t, 4, func(i int, cfg *peercache.Config) { cfg.Events = mirrors[i].events() })
		check := func() {
			t.Helper()
			c.WaitAgree()
			for i, n := range c.Nodes {
				if slices.Contains(c.Running(), n) {
					mirrors[i].requireMatches(t, n)
				}
			}
		}
		check()
		c.Kill(1)
		check()
		c.Shutdown(2)
		check()
		c.Start(1)
		check()
		c.Restart(3)
		c.Start(2)
		check()
		c.Pause(0)
		time.Sleep(10 * time.Second)
		c.Resume(0)
		check()
	})
}

func TestEventsAreDeliveredInOrder(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var d clustertest.EventLog
		c := peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Events = d.Events()
			}
		})
		require.Equal(
			t,
			[]string{"node-0 joined, joining", "table changed", "node-0 changed, joining to active", "table changed"},
			d.Drain(),
		)
		c.Start(1)
		c.WaitAgree()
		require.Equal(
			t,
			[]string{"node-1 joined, joining", "node-1 changed, joining to active", "table changed"},
			d.Drain(),
		)
		c.Kill(1)
		c.WaitAgree()
		require.Equal(t, []string{"node-1 left, active", "table changed"}, d.Drain())
	})
}

func TestSlowCallbackDoesNotDelayMembership(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var d clustertest.EventLog
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 0 {
				e := d.Events()
				note := e.MemberLeft
				e.MemberLeft = func(m peercache.Member) { time.Sleep(time.Minute); note(m) }
				cfg.Events = e
			}
		})
		c.Kill(1)
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
		d.Drain()
		c.Shutdown(2)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.LeaveDetectionTime)
		c.Start(1)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
		require.Empty(t, d.Drain(), "later events should queue behind the blocked callback")
		time.Sleep(2 * time.Minute)
		lines := d.Drain()
		require.Len(
			t,
			slices.DeleteFunc(lines, func(line string) bool { return !strings.HasPrefix(line, "node-2 left") }),
			1,
		)
	})
}

func TestCallbackMayCallNodeMethods(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var c *peercachetest.Cluster
		seen := make(chan int, 100)
		c = peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			cfg.Events = &peercache.Events{MemberLeft: func(peercache.Member) {
				n := c.Nodes[i]
				n.Stats()
				n.Rediscover()
				_ = n.WaitReady(context.Background())
				seen <- len(n.Members())
			}}
		})
		c.Kill(1)
		c.WaitAgree()
		require.Equal(t, 1, <-seen)
	})
}
