package sim

import "time"

// planBackup backs up the cluster, possibly during membership changes, and then
// kills zero, one or all nodes. It restores the backup into the nodes that
// survived or were restarted. In some scripts the restore happens after
// tombstones have expired.
func (g *generator) planBackup() {
	s := g.script
	if g.IntN(2) == 0 {
		s.SnapshotEvery = g.between(time.Second, 10*time.Second)
	}
	g.step(Step{After: g.between(shortWait, longWait), Action: Backup, Node: g.IntN(s.Nodes)})
	g.step(Step{Action: Converge})
	if g.IntN(2) == 0 {
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Backup, Node: g.IntN(s.Nodes)})
		[]func(){g.planCrash, g.planPause, g.planDeploy}[g.IntN(3)]()
	}
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
	killed := g.pickNodes([]int{0, 1, s.Nodes, s.Nodes}[g.IntN(4)])
	for _, i := range killed {
		g.step(Step{Action: Kill, Node: i})
	}
	downtime := g.between(shortWait, 3*time.Second)
	longDowntime := g.IntN(4) == 0
	if longDowntime {
		downtime = g.between(5*time.Minute, 7*time.Minute)
	}
	g.clients(s.length() + 4*time.Second)
	if longDowntime {
		for _, calls := range s.Clients {
			calls[len(calls)*3/4].Think = downtime
		}
	}
	restarted := killed
	if len(killed) == s.Nodes {
		restarted = killed[:1+g.IntN(s.Nodes)]
	}
	g.step(Step{After: downtime, Action: Join, Nodes: restarted})
	g.step(Step{Action: Converge})
	g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Restore, Node: g.IntN(s.Nodes)})
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
	g.step(Step{Action: Converge})
	g.step(Step{After: g.between(restoreSyncTime, restoreSyncTime+time.Second), Action: Wait})
}
