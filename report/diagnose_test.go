package report

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// healthyCluster returns a report of a three-member cluster with no problems.
func healthyCluster() *Cluster {
	now := time.Unix(1_700_000_000, 0)
	c := &Cluster{Time: now, By: "1"}
	for _, id := range []string{"1", "2", "3"} {
		m := Member{
			ID:      id,
			Name:    "c-" + id,
			State:   "active",
			Started: now.Add(-time.Hour),
			Node:    &Node{Digest: "a", Members: 3, ViewAgeMs: 60_000},
		}
		for _, other := range []string{"1", "2", "3"} {
			if other != id {
				m.Node.Peers = append(m.Node.Peers, Peer{ID: other, Connected: true, LastHeard: now})
			}
		}
		if id != c.By {
			m.Seen = &Peer{ID: id, Connected: true, LastHeard: now}
		}
		c.Members = append(c.Members, m)
	}
	return c
}

func TestDiagnose(t *testing.T) {
	require.Empty(t, Diagnose(healthyCluster()))
	for what, change := range map[string]func(c *Cluster){
		"c-2 is not responding: no response within 100ms": func(c *Cluster) {
			c.Members[1].Node = nil
			c.Members[1].Absent = "no response within 100ms"
			c.Members[1].Seen.LastHeard = c.Time.Add(-2 * time.Second)
		},
		"c-2 is slow: no response within 100ms": func(c *Cluster) {
			c.Members[1].Node = nil
			c.Members[1].Absent = "no response within 100ms"
		},
		"c-2 does not report its status": func(c *Cluster) {
			c.Members[1].Node = nil
			c.Members[1].Absent = Older
		},
		"c-3 has not responded to requests from c-1 and c-2 for 1.2 s": func(c *Cluster) {
			c.Members[2].Seen.Silent = true
			c.Members[2].Seen.LastHeard = c.Time.Add(-1200 * time.Millisecond)
			c.Members[1].Node.Peers[1].Silent = true
		},
		"c-3 is reachable from c-2 only via relay c-1": func(c *Cluster) {
			c.Members[1].Node.Peers[1].Via = "c-1"
		},
		"c-1 cannot connect to c-2: connection refused": func(c *Cluster) {
			c.Members[1].Seen.Connected = false
			c.Members[1].Seen.Error = "connection refused"
		},
		"clock on c-3 is 640ms ahead": func(c *Cluster) {
			c.Members[2].Node.Clock = Clock{OffsetMs: 640, Off: true}
		},
		"c-3 is overloaded and has given up its shards": func(c *Cluster) {
			c.Members[2].Overload = SteppedAside
			c.Members[2].Seen.Silent = true
		},
		"c-3 is overloaded and delays the other members, but must keep its shards: " +
			"the other members would evict written values": func(c *Cluster) {
			c.Members[2].Overload = NoSpareMemory
		},
		"clock on c-3 is 300ms behind": func(c *Cluster) {
			c.Members[2].Node.Clock = Clock{OffsetMs: -300}
		},
		"members report 2 different routing tables: c-1 and c-2 | c-3": func(c *Cluster) {
			c.Members[2].Node.Digest = "b"
		},
		"members report 2 different routing tables": func(c *Cluster) {
			c.Members[2].Node.Digest = "b"
			c.Members[2].Node.ViewAgeMs = 100
		},
		"c-2 and c-3 are syncing 2 shards": func(c *Cluster) {
			c.Members[1].Node.Shards.Missing = []int{7}
			c.Members[2].Node.Shards.Missing = []int{7, 8}
		},
		"c-2 has been joining for 1h0m0s": func(c *Cluster) { c.Members[1].State = "joining" },
		"cluster has only one member": func(c *Cluster) {
			c.Members = c.Members[:1]
			c.Members[0].Node.Peers = nil
			c.Members[0].Node.Members = 1
		},
		"no cluster members found": func(c *Cluster) { c.Members = nil },
		"c-1 and c-3: 10.0.0.9:7600: connection refused": func(c *Cluster) {
			c.Members[0].Node.Faults = []string{"10.0.0.9:7600: connection refused"}
			c.Members[2].Node.Faults = []string{"10.0.0.9:7600: connection refused"}
		},
		"2 replica mismatches, most recently: 2": func(c *Cluster) {
			c.Events = []Event{
				{Time: c.Time, Kind: Mismatch, Text: "2"}, {Time: c.Time, Kind: Mismatch, Text: "1"},
				{Time: c.Time.Add(-time.Hour), Kind: Mismatch, Text: "0"},
			}
		},
		"c-2 delayed writes 3 times in the last 10 minutes": func(c *Cluster) {
			// c-3 has too few recent events, and member 4 has left.
			for member, minutesAgo := range map[string][]int{"2": {0, 1, 9, 11}, "3": {0, 1, 11}, "4": {0, 1, 2}} {
				for _, ago := range minutesAgo {
					at := c.Time.Add(-time.Duration(ago) * time.Minute)
					c.Events = append(c.Events, Event{Time: at, Kind: Delayed, Member: member})
				}
			}
			require.Len(t, Diagnose(c), 1)
		},
		"cache users is serving stale values: newer": func(c *Cluster) {
			c.Members[0].Node.Caches = []Cache{{Name: "users", LastStaleHit: &Failure{9000, "older"}}}
			c.Members[1].Node.Caches = []Cache{{Name: "users", LastStaleHit: &Failure{5000, "newer"}}}
			c.Members[2].Node.Caches = []Cache{{Name: "users", LastRefreshError: &Failure{0, "refresh"}}}
			c.Caches = Sum(c.Members)
			require.Len(t, Diagnose(c), 1)
		},
		"cache users is failing to refresh values": func(c *Cluster) {
			c.Members[0].Node.Caches = []Cache{
				{Name: "users", LastStaleHit: &Failure{AgeMs: 30_000}, LastRefreshError: &Failure{AgeMs: 29_000}},
			}
			c.Caches = Sum(c.Members)
		},
		"cache users: Codec is JSON on c-1 and c-2, bytes on c-3": func(c *Cluster) {
			for i, codec := range []string{"JSON", "JSON", "bytes"} {
				c.Members[i].Node.Caches = []Cache{
					{Name: "users", Options: map[string]string{"Codec": codec, "TTL": codec}},
				}
			}
			c.Caches = Sum(c.Members)
			// both differ, but a different TTL is not a problem
			require.Len(t, c.Caches[0].Mismatches, 2)
		},
	} {
		c := healthyCluster()
		change(c)
		problems := Diagnose(c)
		require.Len(t, problems, 1, what)
		require.Equal(t, what, problems[0].What)
		require.NotEmpty(t, problems[0].Action)
	}
}

func TestDiagnoseReportsVisibility(t *testing.T) {
	c := healthyCluster()
	c.Members[2].Node = &Node{Digest: "b", Members: 2, ViewAgeMs: 60_000, Peers: []Peer{{ID: "2", Connected: true}}}
	problems := Diagnose(c)
	require.Len(t, problems, 1)
	require.Contains(t, problems[0].Action, "c-1 is visible to 1 of 2 peers.")
}

func TestProblemsSortedBySeverity(t *testing.T) {
	c := healthyCluster()
	c.Members[0].Node.Shards.Missing = []int{1}
	c.Members[1].Node.Clock.OffsetMs = 300
	c.Members[2].Node.Clock.Off = true
	var severities []Severity
	for _, problem := range Diagnose(c) {
		severities = append(severities, problem.Severity)
	}
	require.Equal(t, []Severity{Alarm, Warning, Notice}, severities)
}

func TestSum(t *testing.T) {
	name := "hot"
	total := Sum([]Member{
		{ID: "1", Node: &Node{Caches: []Cache{{Name: "b"}, {
			Name: "a", Entries: 1, Options: map[string]string{"TTL": "1m0s"}, Loads: Loads{Calls: 1, P99Ms: 3},
			Hot: []Key{{Hash: "x", PerSecond: 2}, {Hash: "y", Key: &name, PerSecond: 1, StdErr: 0.75}},
		}}}},
		{ID: "2", Node: &Node{Caches: []Cache{{
			Name: "a", Entries: 2, Loads: Loads{Calls: 2, P99Ms: 2},
			Hot: []Key{{Hash: "y", Key: &name, PerSecond: 5, StdErr: 1}},
		}}}},
		{ID: "3"},
	})
	require.Len(t, total, 2)
	a := total[0]
	require.Equal(t, "a", a.Name)
	require.Equal(t, int64(3), a.Entries)
	require.Equal(t, Loads{Calls: 3, P99Ms: 3}, a.Loads)
	require.Equal(t, 1, a.Members)
	require.Empty(t, a.Mismatches)
	require.Equal(t, []Key{{Hash: "y", Key: &name, PerSecond: 6, StdErr: 1.25}, {Hash: "x", PerSecond: 2}}, a.Hot)
}

// TestGroup checks the reported consensus group roles, and the problems that
// are diagnosed when members lose their leases or data.
func TestGroup(t *testing.T) {
	c := healthyCluster()
	require.Empty(t, c.AboutGroup())
	for i := range c.Members {
		c.Members[i].Node.Group = &Group{
			Generation: "7",
			Epoch:      4,
			Leader:     "2",
			Voters:     []string{"1", "2", "3"},
			LeaseMs:    900,
		}
	}
	require.Empty(t, Diagnose(c))
	require.Equal(t, "Linearizable caches: epoch 4; leader: c-2; voters: c-1, c-2 and c-3.", c.AboutGroup())
	require.Equal(t, "leader", c.Members[1].PartInGroup())
	require.Equal(t, "voter", c.Members[2].PartInGroup())

	c.Members[2].Node.Group.LeaseMs = 0
	require.Equal(t, "no consensus lease", c.Members[2].PartInGroup())
	require.Equal(t, "c-3 cannot serve linearizable caches: no consensus lease", Diagnose(c)[0].What)

	c = healthyCluster()
	c.Members[0].Node.Group = &Group{Epoch: 1, LeaseMs: 900, GroupsLost: 2}
	problems := Diagnose(c)
	require.Len(t, problems, 1)
	require.Equal(t, "linearizable caches restarted empty", problems[0].What)
}

// TestGroupOutage checks the alarm for each reason why no member has a lease.
func TestGroupOutage(t *testing.T) {
	for _, tc := range []struct {
		group        Group
		what, action string
	}{
		{
			Group{Epoch: 4, MinMembers: 4, Missing: []string{"g (g:1)", "d (d:1)", "e (e:1)", "f (f:1)"}},
			"has lost quorum", "Missing voters: d (d:1), e (e:1), f (f:1) and g (g:1). ",
		},
		{Group{Epoch: 4, Missing: []string{"d (d:1)"}}, "has lost quorum", "peercache reset-consensus"},
		{Group{Epoch: 4, MinMembers: 4}, "has 3 of the 4 members", "MinMembers"},
		{Group{MinMembers: 4}, "has 3 of the 4 members", "MinMembers"},
		{Group{MinMembers: 2, Problem: "the reason"}, "has not formed", "the reason"},
		{Group{Epoch: 4, MinMembers: 2, Problem: "the reason"}, "grants no leases", "the reason"},
	} {
		c := healthyCluster()
		for i := range c.Members {
			c.Members[i].Node.Group = &tc.group
		}
		problems := Diagnose(c)
		require.Len(t, problems, 1, tc.what)
		require.Equal(t, Alarm, problems[0].Severity)
		require.Contains(t, problems[0].What, tc.what)
		require.Contains(t, problems[0].Action, tc.action)
	}
}

func TestDiagnoseTooFewVoters(t *testing.T) {
	for want, voters := range map[string][]string{
		"consensus group has only one voter":                                   {"2"},
		"consensus group has two voters and cannot survive the loss of either": {"1", "2"},
	} {
		c := healthyCluster()
		for _, m := range c.Members {
			m.Node.Group = &Group{Epoch: 4, Leader: "2", Voters: voters, LeaseMs: 900}
		}
		problems := Diagnose(c)
		require.Len(t, problems, 1)
		require.Equal(t, Notice, problems[0].Severity)
		require.Equal(t, want, problems[0].What)
	}
}

// TestAboutGroupCountsUnknownVoters checks that voters that have left the
// cluster are counted instead of being listed with empty names.
func TestAboutGroupCountsUnknownVoters(t *testing.T) {
	c := healthyCluster()
	c.Members[0].Node.Group = &Group{Epoch: 4, Voters: []string{"8", "1", "9"}}
	require.Contains(t, c.AboutGroup(), "voters: c-1 and 2 more.")
	c.Members[0].Node.Group.Voters = []string{"8", "9"}
	require.Contains(t, c.AboutGroup(), "voters: 2 unknown.")
}

func TestDiagnosePartialUpgrade(t *testing.T) {
	diagnose := func(versions ...int) []Problem {
		c := healthyCluster()
		c.Protocol = slices.Min(versions)
		for i, version := range versions {
			c.Members[i].MinProtocol = 3
			c.Members[i].MaxProtocol = version
		}
		return Diagnose(c)
	}
	require.Empty(t, diagnose(3, 3, 3))
	require.Empty(t, diagnose(4, 4, 4))
	require.Equal(t, []Problem{{
		Severity: Notice,
		What:     "cluster uses protocol version 3, but some members support version 4",
		Action:   "To use the newer version, upgrade c-1 and c-3.",
	}}, diagnose(3, 4, 3))
}

func TestStarvationIsNotBlamedOnTheNetwork(t *testing.T) {
	for name, symptom := range map[string]func(c *Cluster){
		"relay":  func(c *Cluster) { c.Members[2].Seen.Via = "c-2" },
		"tables": func(c *Cluster) { c.Members[2].Node.Digest = "b" },
		"no response": func(c *Cluster) {
			c.Members[1].Node = nil
			c.Members[1].Seen = nil
			c.Members[1].Absent = "no response within 100ms"
		},
		"no consensus lease": func(c *Cluster) {
			c.Members[0].Node.Group = &Group{}
			c.Members[1].Node.Group = &Group{LeaseMs: 1}
		},
	} {
		const starved = "c-1 recently got too little CPU time"
		c := healthyCluster()
		symptom(c)
		c.Members[0].Node.Clock.LagMs = 2000
		require.Contains(t, Diagnose(c)[0].Action, starved, name)
		c.Members[0].Node.Clock.LagMs = 100
		c.Events = []Event{{Time: c.Time.Add(-time.Minute), Kind: Paused, Member: "1"}}
		require.NotContains(t, Diagnose(c)[0].Action, starved, name)
		c.Events[0].Time = c.Time
		require.Contains(t, Diagnose(c)[0].Action, starved, name)
	}
}

func TestDiagnoseLostShards(t *testing.T) {
	c := healthyCluster()
	c.Shards = make([][]int, 4096)
	c.Events = []Event{
		{Time: c.Time, Kind: Promoted, Shards: 1600},
		{Time: c.Time, Kind: Lost, Member: "4"},
	}
	require.Empty(t, Diagnose(c))

	c.Events = append(c.Events,
		Event{Time: c.Time, Kind: Lost, Member: "5", Shards: 400},
		Event{Time: c.Time.Add(-time.Minute), Kind: Lost, Member: "6", Shards: 10})
	problems := Diagnose(c)
	require.Len(t, problems, 1)
	require.Equal(t, Alarm, problems[0].Severity)
	require.Equal(t, "410 of 4096 shards have lost all their copies", problems[0].What)

	c.Time = c.Time.Add(lossWindow)
	require.Equal(t, "400 of 4096 shards have lost all their copies", Diagnose(c)[0].What)
	c.Time = c.Time.Add(time.Second)
	require.Empty(t, Diagnose(c))
}
