package report

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// well returns a cluster of three members without troubles.
func well() *Cluster {
	now := time.Unix(1_700_000_000, 0)
	c := &Cluster{Time: now, By: "1"}
	for _, id := range []string{"1", "2", "3"} {
		m := Member{ID: id, Name: "c-" + id, State: "active", Started: now.Add(-time.Hour), Node: &Node{Digest: "a", Members: 3, ViewAgeMs: 60_000}}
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

func TestJudge(t *testing.T) {
	require.Empty(t, Diagnose(well()))
	for what, change := range map[string]func(c *Cluster){
		"c-2 does not answer: no answer within 100ms": func(c *Cluster) {
			c.Members[1].Node, c.Members[1].Absent = nil, "no answer within 100ms"
			c.Members[1].Seen.LastHeard = c.Time.Add(-2 * time.Second)
		},
		"c-2 is slow: no answer within 100ms": func(c *Cluster) {
			c.Members[1].Node, c.Members[1].Absent = nil, "no answer within 100ms"
		},
		"c-2 does not tell of itself": func(c *Cluster) {
			c.Members[1].Node, c.Members[1].Absent = nil, Older
		},
		"c-3 does not answer requests of c-1 and c-2 for 1.2 s": func(c *Cluster) {
			c.Members[2].Seen.Silent, c.Members[2].Seen.LastHeard = true, c.Time.Add(-1200*time.Millisecond)
			c.Members[1].Node.Peers[1].Silent = true
		},
		"c-3 is reached by c-2 not directly but through c-1": func(c *Cluster) {
			c.Members[1].Node.Peers[1].Via = "c-1"
		},
		"c-1 cannot connect to c-2: connection refused": func(c *Cluster) {
			c.Members[1].Seen.Connected, c.Members[1].Seen.Error = false, "connection refused"
		},
		"the clock of c-3 is 640ms ahead: it owns nothing until that ends": func(c *Cluster) {
			c.Members[2].Node.Clock = Clock{OffsetMs: 640, Off: true}
		},
		"the clock of c-3 is 300ms behind": func(c *Cluster) {
			c.Members[2].Node.Clock = Clock{OffsetMs: -300}
		},
		"members see 2 different tables: c-1 and c-2 | c-3": func(c *Cluster) {
			c.Members[2].Node.Digest = "b"
		},
		"members see 2 different tables": func(c *Cluster) {
			c.Members[2].Node.Digest, c.Members[2].Node.ViewAgeMs = "b", 100
		},
		"c-2 and c-3 copy what is missing of 2 shards": func(c *Cluster) {
			c.Members[1].Node.Shards.Missing, c.Members[2].Node.Shards.Missing = []int{7}, []int{7, 8}
		},
		"c-2 has been joining for 1h0m0s": func(c *Cluster) { c.Members[1].State = "joining" },
		"there is one member": func(c *Cluster) {
			c.Members = c.Members[:1]
			c.Members[0].Node.Peers, c.Members[0].Node.Members = nil, 1
		},
		"no member of the cluster is known": func(c *Cluster) { c.Members = nil },
		"c-1 and c-3: 10.0.0.9:7600: connection refused": func(c *Cluster) {
			c.Members[0].Node.Faults = []string{"10.0.0.9:7600: connection refused"}
			c.Members[2].Node.Faults = []string{"10.0.0.9:7600: connection refused"}
		},
		"copies disagree about 2 writes, the last: 2": func(c *Cluster) {
			c.Events = []Event{
				{Time: c.Time, Kind: Mismatch, Text: "2"}, {Time: c.Time, Kind: Mismatch, Text: "1"},
				{Time: c.Time.Add(-time.Hour), Kind: Mismatch, Text: "0"},
			}
		},
		"cache users: Codec is JSON on c-1 and c-2, bytes on c-3": func(c *Cluster) {
			for i, codec := range []string{"JSON", "JSON", "bytes"} {
				c.Members[i].Node.Caches = []Cache{{Name: "users", Options: map[string]string{"Codec": codec, "TTL": codec}}}
			}
			c.Caches = Sum(c.Members)
			require.Len(t, c.Caches[0].Mismatches, 2) // a TTL may well be another
		},
	} {
		c := well()
		change(c)
		troubles := Diagnose(c)
		require.Len(t, troubles, 1, what)
		require.Equal(t, what, troubles[0].What)
		require.NotEmpty(t, troubles[0].Action)
	}
}

func TestJudgeSaysWhoIsNotSeen(t *testing.T) {
	c := well()
	c.Members[2].Node = &Node{Digest: "b", Members: 2, ViewAgeMs: 60_000, Peers: []Peer{{ID: "2", Connected: true}}}
	troubles := Diagnose(c)
	require.Len(t, troubles, 1)
	require.Contains(t, troubles[0].Action, "1 of 2 see c-1.")
}

func TestTheWorstComesFirst(t *testing.T) {
	c := well()
	c.Members[0].Node.Shards.Missing = []int{1}
	c.Members[1].Node.Clock.OffsetMs = 300
	c.Members[2].Node.Clock.Off = true
	var severities []Severity
	for _, trouble := range Diagnose(c) {
		severities = append(severities, trouble.Severity)
	}
	require.Equal(t, []Severity{Alarm, Warning, Notice}, severities)
}

func TestSum(t *testing.T) {
	name := "hot"
	total := Sum([]Member{
		{ID: "1", Node: &Node{Caches: []Cache{{Name: "b"}, {
			Name: "a", Entries: 1, Options: map[string]string{"TTL": "1m0s"}, Loads: Loads{Calls: 1, P99Ms: 3},
			Hot: []Key{{Hash: "x", PerSecond: 2}, {Hash: "y", Key: &name, PerSecond: 1}},
		}}}},
		{ID: "2", Node: &Node{Caches: []Cache{{
			Name: "a", Entries: 2, Loads: Loads{Calls: 2, P99Ms: 2}, Hot: []Key{{Hash: "y", Key: &name, PerSecond: 5}},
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
	require.Equal(t, []Key{{Hash: "y", Key: &name, PerSecond: 6}, {Hash: "x", PerSecond: 2}}, a.Hot)
}

// TestGroup: who may answer for linearizable caches, and what a person has to do when nobody may.
func TestGroup(t *testing.T) {
	c := well()
	require.Empty(t, c.AboutGroup())
	for i := range c.Members {
		c.Members[i].Node.Group = &Group{Generation: "7", Epoch: 4, Leader: "2", Voters: []string{"1", "2", "3"}, LeaseMs: 900}
	}
	require.Empty(t, Diagnose(c))
	require.Equal(t, "Linearizable caches: epoch 4; leader: c-2; voters: c-1, c-2 and c-3.", c.AboutGroup())
	require.Equal(t, "leads", c.Members[1].PartInGroup())
	require.Equal(t, "votes", c.Members[2].PartInGroup())

	c.Members[2].Node.Group.LeaseMs = 0
	require.Equal(t, "no lease", c.Members[2].PartInGroup())
	require.Equal(t, "c-3 may not answer for linearizable caches", Diagnose(c)[0].What)
	c.Members[0].Node.Group.LeaseMs, c.Members[1].Node.Group.LeaseMs = 0, 0
	troubles := Diagnose(c)
	require.Len(t, troubles, 1)
	require.Contains(t, troubles[0].What, "most of those that vote are gone")
	require.Contains(t, troubles[0].Action, "c-1, c-2 and c-3")

	c = well()
	c.Members[0].Node.Group = &Group{Epoch: 1, LeaseMs: 900, ShardsUnavailable: 7, ShardsLost: 2}
	troubles = Diagnose(c)
	require.Len(t, troubles, 2)
	require.Contains(t, troubles[0].What, "7 shards or more")
}
