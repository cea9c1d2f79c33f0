package sim

import (
	"slices"
	"time"
)

// planReboot kills all nodes but one and restarts them almost immediately. The
// restarted nodes list each other in Config.Join, but do not list the survivor.
func (g *generator) planReboot() {
	s := g.script
	// Node 0 cannot be the survivor, because it starts first and the other
	// nodes join through it.
	survivor := 1 + g.IntN(s.Nodes-1)
	s.Unlisted = []int{survivor}
	var others []int
	for i := range s.Nodes {
		if i != survivor {
			others = append(others, i)
		}
	}
	// Start the fault at a random point between two discovery rounds.
	g.step(Step{After: g.between(shortWait, 12*time.Second), Action: Wait})
	for _, i := range others {
		g.step(Step{Action: Kill, Node: i})
	}
	var gap time.Duration
	if g.IntN(3) == 0 {
		gap = g.between(0, time.Second)
	}
	g.step(Step{After: gap, Action: Join, Nodes: others})
	g.step(Step{Action: Converge, Time: remergeTimeout})
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
	g.clientsWith(s.length()+2*time.Second, 80)
}

// remergeTimeout is the time allowed for the restarted nodes to merge with the
// surviving node and sync all shards.
const remergeTimeout = 4 * time.Second

// planLongTimeout uses a long heartbeat timeout. Unresponsive nodes stay in the
// routing table for a long time, and writes must wait for them.
func (g *generator) planLongTimeout() {
	g.script.Timeout = time.Duration(6+g.IntN(5)) * time.Second
	g.unresponsiveNodes()
}

// planFastTimeout uses a heartbeat timeout of half a second, which shortens all
// derived timeouts in proportion.
func (g *generator) planFastTimeout() {
	g.script.Timeout = 500 * time.Millisecond
	g.script.Interval = 50 * time.Millisecond
	g.unresponsiveNodes()
}

// unresponsiveNodes kills or pauses nodes for up to twice the heartbeat
// timeout, so that only some are declared dead before they return.
func (g *generator) unresponsiveNodes() {
	s := g.script
	for range 1 + g.IntN(2) {
		i := g.IntN(s.Nodes)
		g.step(Step{
			After:  g.between(shortWait, longWait),
			Action: []Action{Kill, Vanish, Vanish, Pause}[g.IntN(4)],
			Node:   i,
		})
		g.step(Step{After: g.between(shortWait, 2*s.Timeout), Action: Resume, Node: i})
		g.step(Step{Action: Start, Node: i})
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Converge})
	}
}

// planClocks sets a node's clock minutes ahead or behind, or close to the
// maximum offset that peers accept. The clock changes either while the node is
// running or just before it restarts.
func (g *generator) planClocks() {
	s := g.script
	// A nonzero delay lets virtual time advance during retry loops.
	s.Delay = max(s.Delay, 200*time.Microsecond)
	far := func() time.Duration {
		switch g.IntN(4) {
		case 0:
			return -g.between(time.Minute, 10*time.Minute)
		case 1:
			return g.between(59900*time.Millisecond, 60100*time.Millisecond)
		case 2:
			return g.between(time.Minute, 10*time.Minute)
		default:
			return g.between(-65*time.Second, 65*time.Second)
		}
	}
	for range 1 + g.IntN(2) {
		i := g.IntN(s.Nodes)
		started := g.IntN(3) == 0
		if started {
			g.step(Step{After: g.between(shortWait, longWait), Action: Kill, Node: i})
		}
		g.step(Step{After: g.between(shortWait, longWait), Action: Skew, Node: i, Time: far()})
		if started {
			g.step(Step{Action: Start, Node: i})
		}
		for range g.IntN(3) {
			g.step(Step{After: g.between(shortWait, 2*time.Second), Action: Skew, Node: i, Time: far()})
		}
		g.step(Step{After: g.between(time.Second, 5*time.Second), Action: Skew, Node: i})
		g.step(Step{After: g.between(0, time.Second), Action: Converge})
	}
}

// planLarge uses a small number of keys with values of up to 18 MiB.
func (g *generator) planLarge() {
	const mega = 1 << 20
	s := g.script
	s.Large = true
	s.Nodes = 3
	s.ReplicationFactor = 2
	s.ValueSize = []int{mega / 3, 2 * mega, 9 * mega, 16*mega - 100, 18 * mega}[g.IntN(5)]
	s.Rate = []int{0, 0, 16e6, 125e6}[g.IntN(4)]
	i := g.IntN(s.Nodes)
	switch g.IntN(4) {
	case 0:
		g.step(Step{After: g.between(shortWait, longWait), Action: Kill, Node: i})
		g.step(Step{After: g.between(shortWait, 4*time.Second), Action: Start, Node: i})
	case 1:
		g.step(Step{After: g.between(shortWait, longWait), Action: Leave, Nodes: []int{i}})
		g.step(Step{After: g.between(0, time.Second), Action: Join, Nodes: []int{i}})
	default:
		if s.Rate == 16e6 {
			s.Rate = 4e6
		}
		g.step(Step{After: g.between(shortWait, 2*time.Second), Action: Wait})
	}
	g.step(Step{After: g.between(0, time.Second), Action: Converge})
	g.clientsWith(s.length(), 8)
	for _, calls := range s.Clients {
		for i := range calls {
			c := &calls[i]
			if c.Cache != cacheMixed {
				c.Cache = cacheStore
			}
			c.TTL = 0
			if c.Kind == Clear {
				c.Kind = Delete
			}
			for k := range c.Keys { // use only three keys per cache
				c.Keys[k] = keyName(c.Cache, g.IntN(3))
			}
			slices.Sort(c.Keys)
			c.Keys = slices.Compact(c.Keys)
		}
	}
}

// planTurnover changes ownership again while new owners are still syncing. It
// uses three replicas and very slow links. One node dies, and a second node
// dies soon after the first has been removed from the routing table. Other
// nodes join or leave in between.
func (g *generator) planTurnover() {
	s := g.script
	s.Nodes = 5 + g.IntN(4)
	s.ReplicationFactor = 3
	s.Delay = g.between(5*time.Millisecond, 20*time.Millisecond)
	s.Jitter = g.between(0, 5*time.Millisecond)
	for range 2 {
		nodes := g.pickNodes(4)
		g.step(Step{
			After:  g.between(shortWait, longWait),
			Action: []Action{Kill, Vanish}[g.IntN(2)],
			Node:   nodes[0],
		})
		g.step(Step{
			After:  g.between(0, 2500*time.Millisecond),
			Action: []Action{Join, Leave}[g.IntN(2)],
			Nodes:  nodes[2:3],
		})
		g.step(Step{After: g.between(0, longWait), Action: Kill, Node: nodes[1]})
		g.step(Step{After: g.between(0, 2500*time.Millisecond), Action: Join, Nodes: nodes[3:]})
		g.step(Step{After: g.between(0, 3*time.Second), Action: Start, Node: nodes[0]})
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Start, Node: nodes[1]})
		g.step(Step{Action: Converge})
	}
}
