package sim

import (
	"slices"
	"time"
)

// planSkip makes transfers skip loaded values. A small member that is full of such values is
// paused, and misses the Deletes of rows that it stores. The rows are loaded again, so that
// their new values replace the tombstones, but are then read too rarely to be sent. In half
// of the scripts, most members then leave at once.
func (g *generator) planSkip() {
	const (
		rowsPerNode     = 400 // fill a small node several times, and fit on the other nodes
		changingPerNode = 10
		pauseAt         = 3 * time.Second
		resumeAt        = pauseAt + 5*time.Second
	)
	s := g.script
	s.MaxBytes = 8 << 20
	s.ValueSize = 4000
	s.MaxLoadTime = min(s.MaxLoadTime, 5*time.Millisecond)
	s.Small = g.pickNodes(1 + g.IntN(2))

	g.step(Step{After: pauseAt, Action: Pause, Node: s.Small[0]})
	g.step(Step{After: resumeAt - pauseAt, Action: Resume, Node: s.Small[0]})
	g.step(Step{After: g.between(0, time.Second), Action: Converge})
	if g.IntN(2) == 0 {
		g.step(Step{After: g.between(0, 2*time.Second), Action: Leave, Nodes: g.pickNodes(s.Nodes * 2 / 3)})
	}
	g.step(Step{After: 3 * time.Second, Action: Wait})

	const pace = 100 * time.Millisecond
	batches := slices.Collect(slices.Chunk(numberedKeys("row", s.Nodes*rowsPerNode), 20))
	for range s.Nodes {
		var calls []Call
		for range s.length() / pace {
			keys := batches[g.IntN(len(batches))]
			calls = append(calls, Call{Think: pace, Kind: GetMany, Cache: cacheMixed, Keys: keys})
		}
		s.Clients = append(s.Clients, calls)
	}

	// Each node reads all changing rows before and after the pause, and changes some during it.
	changing := numberedKeys("changing", s.Nodes*changingPerNode)
	reads := slices.Repeat([]Call{{Think: pauseAt / 12, Kind: GetMany, Cache: cacheMixed, Keys: changing}}, 10)
	for keys := range slices.Chunk(changing, changingPerNode) {
		deleteAfter := g.between(3*time.Second, 4*time.Second)
		calls := slices.Clone(reads)
		for i := range keys {
			calls = append(calls,
				Call{Kind: Delete, Cache: cacheMixed, Keys: keys[i : i+1]},
				Call{Kind: Get, Cache: cacheMixed, Keys: keys[i : i+1]})
		}
		calls[len(reads)].Think = deleteAfter
		calls = append(calls, reads...)
		calls[len(calls)-len(reads)].Think = resumeAt - pauseAt - deleteAfter + g.between(time.Second, 2*time.Second)
		s.Clients = append(s.Clients, calls)
	}
}
