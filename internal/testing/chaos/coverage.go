//go:build unix

package chaos

import (
	"fmt"
	"strings"
	"time"
)

// An event is a call or fault that a soak run counts.
type event int

const (
	getManyCalls event = iota
	getManyOrLoadCalls
	setManyCalls
	deleteManyCalls // calls of Delete with more than one key

	loadCalls          // calls of Options.Load for rows
	loadManyCalls      // calls of Options.LoadMany for rows
	getOrLoadLoads     // calls of the function passed to GetOrLoad for rows
	getManyOrLoadLoads // calls of the function passed to GetManyOrLoad for rows
	absentRows         // rows that a loader did not find

	sessionReads

	stepAsides      // spikes that made the peer step aside
	starvedFailures // calls that failed in a peer during its own spike
	slowReads       // reads without a loader that another peer's spike delayed beyond getTimeout
	stallQueries    // repeated queries for loaded keys during a spike or a stop
	recoveryQueries // direct queries for loaded keys within recoveryTime after a spike or a stop

	sigstops
	joinsDuringStalls // peers that were started during a spike or a stop

	kills
	shutdowns

	events // number of events
)

// count records one occurrence of e.
func (b *scoreboard) count(e event) { b.events[e].Add(1) }

// Coverage tells how often a soak run exercised each kind of call and fault.
type Coverage struct {
	counts [events]uint64
	spikes []spikeDelays

	increments, ackedIncrements uint64
}

func (b *scoreboard) coverage(spikes []spikeDelays) (c Coverage) {
	for e := range events {
		c.counts[e] = b.events[e].Load()
	}
	for i := range b.counters {
		c.increments += b.counters[i].attempted.Load()
		c.ackedIncrements += b.counters[i].acked.Load()
	}
	c.spikes = spikes
	return c
}

// badSpikes describes each CPU spike that did not starve exactly one peer.
func (c Coverage) badSpikes() (found []string) {
	for i, d := range c.spikes {
		if d.starved <= starvedDelay || d.others > starvedDelay {
			found = append(found, fmt.Sprintf("spike %d delayed its peer by %v and the others by %v, "+
				"but must exceed %v in its peer alone", i+1, d.starved, d.others, starvedDelay))
		}
	}
	return found
}

// String describes the calls, CPU spikes, stops and replacements in several lines.
func (c Coverage) String() string {
	var b strings.Builder
	n := c.counts
	fmt.Fprintf(&b, "Batch calls: %d GetMany, %d GetManyOrLoad, %d SetMany, %d Delete of several keys\n",
		n[getManyCalls], n[getManyOrLoadCalls], n[setManyCalls], n[deleteManyCalls])
	fmt.Fprintf(&b, "Loader calls for rows: %d Load, %d LoadMany, %d GetOrLoad, %d GetManyOrLoad; %d absent rows\n",
		n[loadCalls], n[loadManyCalls], n[getOrLoadLoads], n[getManyOrLoadLoads], n[absentRows])
	fmt.Fprintf(&b, "Checked for loss: %d reads of sessions, %d increments (%d with an unknown outcome)\n",
		n[sessionReads], c.increments, c.increments-c.ackedIncrements)
	fmt.Fprintf(&b, "CPU spikes: %d; the starved peer stepped aside in %d, and failed %d of its own calls\n",
		len(c.spikes), n[stepAsides], n[starvedFailures])
	fmt.Fprintf(&b, "During the spikes: %d reads without a loader took over %v on other peers\n",
		n[slowReads], getTimeout)
	for i, d := range c.spikes {
		fmt.Fprintf(&b, "  spike %d: longest scheduling delay %v in the starved peer, %v in the others\n",
			i+1, d.starved.Round(time.Millisecond), d.others.Round(time.Millisecond))
	}
	fmt.Fprintf(&b, "Stops with SIGSTOP: %d\n", n[sigstops])
	fmt.Fprintf(&b, "During the spikes and stops: %d peers started; %d repeated queries\n",
		n[joinsDuringStalls], n[stallQueries])
	fmt.Fprintf(&b, "In the %v after them: %d direct queries (at most %d are allowed)\n",
		recoveryTime, n[recoveryQueries], maxRecoveryQueries)
	fmt.Fprintf(&b, "Replacements: %d after kill -9, %d after a graceful shutdown\n", n[kills], n[shutdowns])
	return b.String()
}
