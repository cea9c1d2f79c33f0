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

	spikes
	stepAsides // spikes that made the peer step aside
	returns    // spikes after which the peer took its shards back

	kills
	shutdowns

	events // number of events
)

// count records one occurrence of e.
func (b *scoreboard) count(e event) { b.events[e].Add(1) }

// Coverage tells how often a soak run exercised each kind of call and fault.
type Coverage struct {
	counts     [events]uint64
	spikeDelay time.Duration
}

func (b *scoreboard) coverage() (c Coverage) {
	for e := range events {
		c.counts[e] = b.events[e].Load()
	}
	c.spikeDelay = time.Duration(b.spikeDelay.Load()) * time.Microsecond
	return c
}

// String returns one line each for batches, loads, CPU spikes and replacements.
func (c Coverage) String() string {
	var b strings.Builder
	n := c.counts
	fmt.Fprintf(&b, "Batch calls: %d GetMany, %d GetManyOrLoad, %d SetMany, %d Delete of several keys\n",
		n[getManyCalls], n[getManyOrLoadCalls], n[setManyCalls], n[deleteManyCalls])
	fmt.Fprintf(&b, "Loader calls for rows: %d Load, %d LoadMany, %d GetOrLoad, %d GetManyOrLoad; %d absent rows\n",
		n[loadCalls], n[loadManyCalls], n[getOrLoadLoads], n[getManyOrLoadLoads], n[absentRows])
	fmt.Fprintf(&b, "CPU spikes: %d; the peer stepped aside in %d and returned in %d; longest scheduling delay %v\n",
		n[spikes], n[stepAsides], n[returns], c.spikeDelay.Round(time.Millisecond))
	fmt.Fprintf(&b, "Replacements: %d after kill -9, %d after a graceful shutdown\n", n[kills], n[shutdowns])
	return b.String()
}
