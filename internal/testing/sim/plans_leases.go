package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/state/lease"
)

// The plans in this file test near copies. Every node reads a few hot keys
// several times per lease, and usually only two clients write. A missed
// invalidation therefore leads to a stale read almost immediately.

// hotKeys is the number of hot keys in each cache.
const hotKeys = 2

// Ranks of the nodes after a Rank step.
const (
	grantorRank = 0
	replicaRank = 1
)

// holderRank returns the rank of a random node that does not own the ranked
// key.
func (g *generator) holderRank() int {
	s := g.script
	return s.ReplicationFactor + g.IntN(s.Nodes-s.ReplicationFactor)
}

// anyRank returns the rank of the grantor, a replica or a holder.
func (g *generator) anyRank() int {
	return []int{grantorRank, grantorRank, replicaRank, g.holderRank(), g.holderRank()}[g.IntN(5)]
}

// leaseCluster configures a cluster in which most nodes hold near copies. Some
// scripts have a node without caches or a node that requests no leases.
func (g *generator) leaseCluster() {
	s := g.script
	s.Nodes = max(4+g.IntN(4), s.ReplicationFactor+2)
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	s.ClockDrift = []float64{0, 0.01}[g.IntN(2)]
	nodes := g.pickNodes(2)
	if g.IntN(4) == 0 {
		s.Cacheless = nodes[:1]
	}
	if g.IntN(4) == 0 {
		s.NoNearLeases = nodes[1:]
	}
}

// leaseFaults generates a script that injects a fault up to three times. Before
// each fault it ranks the nodes by their role for a hot key.
func (g *generator) leaseFaults(fault func()) {
	g.leaseCluster()
	for range 1 + g.IntN(3) {
		g.step(Step{After: g.between(200*time.Millisecond, 700*time.Millisecond), Action: Rank})
		fault()
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Converge})
	}
	g.hotClients(g.script.length() + time.Second)
}

// planLeaseNodes kills or pauses a grantor, a replica or a holder. The pauses
// outlast a lease, and most are too short for the pause detector.
func (g *generator) planLeaseNodes() {
	g.leaseFaults(func() {
		i := g.anyRank()
		switch action := []Action{Kill, Vanish, Restart, Pause, Pause, Pause}[g.IntN(6)]; action {
		case Restart:
			g.step(Step{Action: Restart, Node: i})
		case Pause:
			length := g.between(lease.Duration, g.script.timeout()/2-shortWait)
			if g.IntN(4) == 0 {
				length = g.between(g.script.timeout()/2, 2*g.script.timeout())
			}
			g.step(Step{Action: Pause, Node: i})
			g.step(Step{After: length, Action: Resume, Node: i})
		default:
			g.step(Step{Action: action, Node: i})
			g.step(Step{After: g.between(shortWait, 3*time.Second), Action: Start, Node: i})
		}
	})
}

// planLeaseLinks cuts, delays or rejects the traffic between a grantor and one
// of its holders. All other links stay healthy.
func (g *generator) planLeaseLinks() {
	g.leaseFaults(func() {
		from := grantorRank
		to := g.holderRank()
		if g.IntN(2) == 0 {
			from, to = to, from
		}
		length := g.between(300*time.Millisecond, 2500*time.Millisecond)
		if action := []Action{Cut, CutOneWay, CutOneWay, Resets, Slow, Slow}[g.IntN(6)]; action != Slow {
			g.step(Step{Action: action, Node: from, Other: to})
			g.step(Step{After: length, Action: Heal})
			return
		}
		delay := g.between(20*time.Millisecond, 200*time.Millisecond)
		if g.IntN(2) == 0 {
			delay = g.between(unresponsiveDelay, 2*lease.Duration)
		}
		g.step(Step{Action: Slow, Node: from, Other: to, Time: delay})
		g.step(Step{After: length, Action: Slow, Node: from, Other: to})
	})
}

// planLeaseAbsent runs another lease plan with keys that are absent half of the time.
// Each node has two readers, whose misses coincide.
func (g *generator) planLeaseAbsent() {
	g.oneOf(g.planLeaseNodes, g.planLeaseLinks, g.planLeaseRetries, g.planLeaseChurn)
	s := g.script
	for _, calls := range s.Clients {
		for i, c := range calls {
			if other, ok := map[Kind]Kind{Set: Delete, Get: Lookup}[c.Kind]; ok && g.IntN(2) == 0 {
				calls[i].Kind = other
			}
		}
	}
	s.Clients = append(s.Clients, s.Clients[:s.Nodes]...)
}

// planLeaseWriters runs another lease plan with a writer on every node. Several changes
// of a key then wait in the queue of a holder at the same time.
func (g *generator) planLeaseWriters() {
	g.oneOf(g.planLeaseNodes, g.planLeaseLinks, g.planLeaseRetries, g.planLeaseChurn)
	s := g.script
	const writes = 20
	for i := s.Nodes; i < len(s.Clients); i++ {
		for len(s.Clients[i]) < writes {
			s.Clients[i] = append(s.Clients[i], g.hotCall(s.length()/writes, []Kind{Set, Set, Set, Delete}))
		}
	}
}

// planLeaseThrottle stops a holder for 80 ms in every 100 ms, until it gets short leases.
func (g *generator) planLeaseThrottle() {
	g.leaseCluster()
	s := g.script
	i := g.holderRank()
	s.Delay = min(s.Delay, time.Millisecond)
	s.Jitter = 0
	g.step(Step{Action: Rank})
	for range 30 {
		g.step(Step{After: 20 * time.Millisecond, Action: Pause, Node: i})
		g.step(Step{After: 80 * time.Millisecond, Action: Resume, Node: i})
	}
	g.hotClients(s.length())
}

// planLeaseRetries resets the connections of a grantor again and again, while a
// slow link keeps its invalidations pending. Writes are thus retried while the
// invalidations of their first attempts are in flight.
func (g *generator) planLeaseRetries() {
	g.leaseFaults(func() {
		holder := g.holderRank()
		g.step(Step{Action: Slow, Node: grantorRank, Other: holder, Time: g.between(shortWait, 150*time.Millisecond)})
		for range 5 + g.IntN(10) {
			after := g.between(10*time.Millisecond, 150*time.Millisecond)
			g.step(Step{After: after, Action: Reset, Node: grantorRank, Other: 1 + g.IntN(g.script.Nodes-1)})
		}
		g.step(Step{Action: Slow, Node: grantorRank, Other: holder})
	})
}

// planLeaseChurn makes nodes leave and join while gossip is lossy and one link
// is slow, so that the members adopt each routing table at different times.
func (g *generator) planLeaseChurn() {
	g.leaseFaults(func() {
		nodes := []int{g.anyRank()}
		link := g.pickNodes(2)
		g.step(Step{Action: DropGossip, Count: g.IntN(40)})
		g.step(Step{Action: Slow, Node: link[0], Other: link[1], Time: g.between(0, 200*time.Millisecond)})
		g.step(Step{Action: Leave, Nodes: nodes})
		g.step(Step{After: g.between(200*time.Millisecond, longWait), Action: Join, Nodes: nodes})
		g.step(Step{After: g.between(200*time.Millisecond, longWait), Action: DropGossip})
		g.step(Step{Action: Slow, Node: link[0], Other: link[1]})
	})
}

// planLeaseTiny gives the nodes so little memory that cold keys overflow the
// directories. In some scripts the stores overflow as well.
func (g *generator) planLeaseTiny() {
	s := g.script
	s.MaxBytes = 128 << 10
	s.ValueSize = []int{0, 0, 700}[g.IntN(3)]
	[]func(){g.planLeaseNodes, g.planLeaseLinks, g.planLeaseChurn}[g.IntN(3)]()
	const batches, batchSize = 10, 40
	for range 2 {
		var calls []Call
		for i := range 2 * batches {
			c := Call{Think: g.between(0, s.length()/batches), Kind: GetMany, Cache: cacheLoads}
			for k := range batchSize {
				c.Keys = append(c.Keys, fmt.Sprint("cold", i%batches*batchSize+k))
			}
			calls = append(calls, c)
		}
		s.Clients = append(s.Clients, calls)
	}
}

// planLeaseRestore restores a backup while the nodes hold near copies. In some
// scripts a node first restarts from its own snapshot.
func (g *generator) planLeaseRestore() {
	s := g.script
	g.leaseCluster()
	g.step(Step{After: g.between(200*time.Millisecond, longWait), Action: Backup, Node: g.IntN(s.Nodes)})
	g.step(Step{Action: Converge})
	if g.IntN(2) == 0 {
		s.SnapshotEvery = time.Second
		g.step(Step{After: g.between(time.Second, 2*time.Second), Action: Rank})
		g.step(Step{Action: Restart, Node: g.anyRank()})
		g.step(Step{Action: Converge})
	}
	g.step(Step{After: g.between(200*time.Millisecond, time.Second), Action: Restore, Node: g.IntN(s.Nodes)})
	g.step(Step{After: g.between(0, time.Second), Action: Converge})
	g.hotClients(s.length() + time.Second)
	g.step(Step{After: restoreSyncTime, Action: Wait})
}

// hotClients generates a reader of the hot keys for each node, and two writers.
// They make calls for about the given duration.
func (g *generator) hotClients(length time.Duration) {
	s := g.script
	const reads, writes = 150, 20
	s.Clients = make([][]Call, 2*s.Nodes)
	for i := range s.Nodes {
		for range reads {
			c := g.hotCall(length/reads, []Kind{Get, Get, Get, Get, Lookup, GetMany})
			s.Clients[i] = append(s.Clients[i], c)
		}
	}
	// Client s.Nodes+i also runs on node i.
	for _, i := range g.pickNodes(2) {
		for range writes {
			c := g.hotCall(length/writes, []Kind{
				Set, Set, Set, Set, Set, Set, SetMany, Delete, Update, IfAbsent, IfVersion, Clear,
			})
			s.Clients[s.Nodes+i] = append(s.Clients[s.Nodes+i], c)
		}
	}
}

// hotCall generates a call of one of the given kinds for the hot keys. pace is
// the mean think time.
func (g *generator) hotCall(pace time.Duration, kinds []Kind) Call {
	return g.hotCallOn([]string{cacheStore, cacheStore, cacheMixed}[g.IntN(3)], pace, kinds)
}

// hotCallOn is like hotCall, but for the given cache.
func (g *generator) hotCallOn(cache string, pace time.Duration, kinds []Kind) Call {
	c := Call{
		Think: time.Duration(g.ExpFloat64() * float64(pace)).Round(10 * time.Microsecond),
		Kind:  kinds[g.IntN(len(kinds))],
		Cache: cache,
	}
	for i := range hotKeys {
		c.Keys = append(c.Keys, keyName(c.Cache, i))
	}
	if !slices.Contains([]Kind{GetMany, SetMany, Clear}, c.Kind) {
		c.Keys = []string{c.Keys[g.IntN(hotKeys)]}
	}
	return c
}

// addPollers adds a client to each node that reads one key in short bursts. The
// clients of the other plans write almost as often as they read, so they rarely
// find a near copy.
func (g *generator) addPollers() {
	s := g.script
	bursts := 10
	if s.Large {
		bursts = 2
	}
	length := max(s.length(), 500*time.Millisecond)
	for range s.Nodes {
		var calls []Call
		for range bursts {
			cache := []string{cacheStore, cacheMixed}[g.IntN(2)]
			c := Call{Kind: Get, Cache: cache, Keys: []string{keyName(cache, g.IntN(hotKeys))}}
			pace := length / time.Duration(bursts)
			c.Think = g.between(0, pace)
			for range 4 {
				calls = append(calls, c)
				c.Think = g.between(0, min(pace/3, lease.Duration/2))
			}
		}
		s.Clients = append(s.Clients, calls)
	}
}
