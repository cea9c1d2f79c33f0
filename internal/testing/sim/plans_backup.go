package sim

import "time"

// planBackup backs the cluster up while nodes come and go, kills some or all, and brings the backup back into as many as
// are left or were started again. With some seeds that is after deletes are forgotten.
func (g *generator) planBackup() {
	s := g.script
	if g.IntN(2) == 0 {
		s.Saved = g.between(time.Second, 10*time.Second)
	}
	g.step(Step{After: g.between(shortWait, longWait), Action: Backup, Node: g.IntN(s.Nodes)})
	g.step(Step{Action: Whole})
	if g.IntN(2) == 0 {
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Backup, Node: g.IntN(s.Nodes)})
		[]func(){g.planCrash, g.planPause, g.planDeploy}[g.IntN(3)]()
	}
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
	killed := g.some([]int{0, 1, s.Nodes, s.Nodes}[g.IntN(4)])
	for _, i := range killed {
		g.step(Step{Action: Kill, Node: i})
	}
	gone := g.between(shortWait, 3*time.Second)
	away := g.IntN(4) == 0
	if away {
		gone = g.between(5*time.Minute, 7*time.Minute)
	}
	g.clients(s.length() + 4*time.Second)
	if away {
		for _, calls := range s.Clients {
			calls[len(calls)*3/4].Think = gone
		}
	}
	back := killed
	if len(killed) == s.Nodes {
		back = killed[:1+g.IntN(s.Nodes)]
	}
	g.step(Step{After: gone, Action: Join, Nodes: back})
	g.step(Step{Action: Whole})
	g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Restore, Node: g.IntN(s.Nodes)})
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
	g.step(Step{Action: Whole})
	g.step(Step{After: g.between(copiedTime, copiedTime+time.Second), Action: Wait})
}
