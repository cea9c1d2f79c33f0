package sim

import (
	"slices"
	"time"
)

// planLinear has linearizable caches, and everything that may happen to their members as long as an owner of each key
// lives.
func (g *generator) planLinear() {
	s := g.script
	s.Nodes, s.Copies = 3+g.IntN(3), 2
	if g.IntN(4) == 0 {
		s.Nodes, s.Copies = 5, 3
	}
	if g.IntN(3) == 0 {
		g.agreedChanges()
	} else {
		g.agreedFaults()
	}
	g.agreedClients()
}

// agreedChanges lets members leave and join, several at a time and soon again, beside one that stays.
func (g *generator) agreedChanges() {
	s := g.script
	all := g.some(s.Nodes)
	for range 2 + g.IntN(4) {
		g.Shuffle(s.Nodes-1, func(i, j int) { all[i], all[j] = all[j], all[i] })
		some := slices.Clone(all[:1+g.IntN(s.Nodes-1)])
		g.step(Step{After: g.between(shortWait, longWait), Action: Leave, Nodes: some})
		g.step(Step{After: g.between(0, longWait), Action: Join, Nodes: some})
		if g.IntN(3) == 0 {
			g.step(Step{Action: Whole})
		}
	}
	g.step(Step{Action: Whole})
}

// agreedFaults stops members for longer than a lease, cuts them or the leader off, lets nobody hear them, kills them,
// shuts them down and starts them again, and lets clocks jump. Where there are three copies two members are killed at
// once, any two or voters, and a person founds the group anew.
func (g *generator) agreedFaults() {
	s := g.script
	for range 2 + g.IntN(3) {
		g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
		one := g.some(s.Nodes)
		length := g.between(100*time.Millisecond, 5*time.Second)
		switch g.IntN(9) {
		case 0, 1:
			g.step(Step{Action: Pause, Node: one[0]})
			if g.IntN(2) == 0 {
				g.step(Step{After: g.between(0, time.Second), Action: Pause, Node: one[1]})
				g.step(Step{After: g.between(0, 2*time.Second), Action: Resume, Node: one[1]})
			}
			g.step(Step{After: length, Action: Resume, Node: one[0]})
		case 2:
			g.step(Step{Action: Split, Nodes: one[:1+g.IntN(s.Nodes-1)]})
			g.step(Step{After: length, Action: Heal})
		case 3:
			for _, other := range one[1:] {
				if g.IntN(3) > 0 {
					g.step(Step{Action: CutOneWay, Node: one[0], Other: other})
				}
			}
			g.step(Step{After: length, Action: Heal})
		case 4:
			g.step(Step{Action: Skew, Node: one[0], Time: g.between(-5*time.Minute, 5*time.Minute)})
			g.step(Step{After: length, Action: Skew, Node: one[0]})
		case 5:
			g.step(Step{Action: Leave, Nodes: one[:1]})
			g.step(Step{After: length, Action: Join, Nodes: one[:1]})
		case 6:
			g.step(Step{Action: Isolate})
			g.step(Step{After: length, Action: Heal})
		case 7:
			if s.Copies > 2 {
				g.step(Step{Action: KillVoters, Node: one[0]})
				g.step(Step{After: g.between(3*time.Second, 8*time.Second), Action: Found, Node: one[0]})
				g.step(Step{After: length, Action: Join, Nodes: one})
				break
			}
			fallthrough
		default:
			g.step(Step{Action: []Action{Kill, Vanish}[g.IntN(2)], Node: one[0]})
			if s.Copies > 2 && g.IntN(2) == 0 {
				g.step(Step{Action: Kill, Node: one[1]})
				g.step(Step{After: g.between(3*time.Second, 8*time.Second), Action: Found, Node: one[2]})
				g.step(Step{Action: Start, Node: one[1]})
			}
			g.step(Step{After: length, Action: Start, Node: one[0]})
		}
		g.step(Step{Action: Whole})
		g.step(Step{Action: Voted})
	}
}

// recovery is about how long the steps of a script wait for the cluster, in all.
const recovery = 3 * time.Second

// agreedClients calls the linearizable caches until the last step.
func (g *generator) agreedClients() {
	s := g.script
	length := s.length() + recovery
	for range s.Nodes {
		var client []Call
		for at := time.Duration(0); at < length && len(client) < 300; {
			think := time.Duration(g.ExpFloat64() * float64(length/150)).Round(10 * time.Microsecond)
			if g.IntN(2) == 0 {
				think /= 50 // bursts
			}
			at += think
			client = append(client, g.agreedCall(think))
		}
		s.Clients = append(s.Clients, client)
	}
}

// agreedCall makes one call of a linearizable cache.
func (g *generator) agreedCall(think time.Duration) Call {
	c := Call{Think: think, Cache: cacheAgreed}
	kinds, keys := []Kind{Get, Get, Get, Lookup, Set, Set, Delete, Update, IfAbsent, IfSame}, 3
	switch g.IntN(7) {
	case 0:
		c.Cache, c.TTL = cacheLocks, g.between(10*time.Millisecond, time.Second)
		kinds, keys = []Kind{Get, Get, Get, Get, Lookup, IfAbsent, IfAbsent, IfSame}, 1
	case 1:
		c.Cache = cacheThrough
		kinds, keys = []Kind{Get, Get, Get, Get, Lookup, Set, Delete, Delete}, 1
	case 2:
		c.Cache = cacheFull
	case 3:
		c.Cache = cacheTight
		kinds, keys = []Kind{Get, Get, Get, Get, Get, Lookup, Lookup, Set, Set}, 6
		if g.IntN(60) == 0 {
			for i := range keys {
				c.Keys = append(c.Keys, keyName(c.Cache, 1+i))
			}
			c.Kind = Clear
			return c
		}
	}
	c.Kind, c.Keys = kinds[g.IntN(len(kinds))], []string{keyName(c.Cache, 1+g.IntN(keys))}
	return c
}
