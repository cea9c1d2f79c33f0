package sim

import (
	"slices"
	"time"
)

// voted is how long it takes until another member votes in the place of one that is gone.
const voted = 6 * time.Second

// planLinear has a linearizable cache, and everything that may happen to its members as long as an owner of each key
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
		g.step(Step{After: voted, Action: Whole})
	}
}

// agreedClients calls a linearizable cache until the last step.
func (g *generator) agreedClients() {
	s := g.script
	length := s.length()
	for range s.Nodes {
		var client []Call
		for at := time.Duration(0); at < length && len(client) < 300; {
			think := time.Duration(g.ExpFloat64() * float64(length/150)).Round(10 * time.Microsecond)
			if g.IntN(2) == 0 {
				think /= 50 // bursts
			}
			at += think
			client = append(client, Call{
				Think: think, Cache: cacheAgreed, Keys: []string{keyName(cacheAgreed, 1+g.IntN(3))},
				Kind: []Kind{Get, Get, Get, Lookup, Set, Set, Delete, Update, IfAbsent, IfSame}[g.IntN(10)],
			})
		}
		s.Clients = append(s.Clients, client)
	}
}
