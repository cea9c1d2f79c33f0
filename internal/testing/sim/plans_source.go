package sim

import (
	"fmt"
	"slices"
	"time"
)

// The plans in this file test tags and the options that shield the data source.
// Each of them combines one of these features with the faults of another plan.

// nodeFaults kills, pauses or replaces nodes.
func (g *generator) nodeFaults() {
	g.oneOf(g.planCrash, g.planPause, g.planStop, g.planDeploy, g.planStorm, g.planTurnover,
		g.planReadModifyWrite, g.planLeaseNodes, g.planLeaseNodes, g.planLeaseChurn)
}

// linkFaults partitions the cluster, or cuts, delays and resets links.
func (g *generator) linkFaults() {
	g.oneOf(g.planPartition, g.planPartition, g.planLinks, g.planLate, g.planWild,
		g.planLeaseLinks, g.planLeaseRetries)
}

// clockFaults sets the clocks apart.
func (g *generator) clockFaults() { g.oneOf(g.planSkew, g.planSkew, g.planClocks) }

// storageFaults evicts entries or restores snapshots.
func (g *generator) storageFaults() {
	g.oneOf(g.planTiny, g.planLeaseTiny, g.planLeaseRestore, g.planLeaseRestore, g.planBackup)
}

// anyFaults injects faults of any kind, or none.
func (g *generator) anyFaults() {
	g.oneOf(g.planCalm, g.nodeFaults, g.nodeFaults, g.linkFaults, g.clockFaults, g.storageFaults)
}

func (g *generator) oneOf(plans ...func()) { plans[g.IntN(len(plans))]() }

// combine returns a plan that tests a feature under the given faults. In some
// scripts a node has no loader, or a Config.Client node makes calls too.
func combine(feature, faults func(*generator)) func(*generator) {
	return func(g *generator) {
		s := g.script
		faults(g)
		feature(g)
		if g.IntN(4) == 0 {
			s.Loaderless = g.pickNodes(1)
		}
		if g.IntN(4) == 0 {
			// Prefer a client that writes.
			i := slices.IndexFunc(s.Clients, func(calls []Call) bool {
				return slices.ContainsFunc(calls, func(c Call) bool { return !c.Kind.reads() })
			})
			s.ClientNodeCalls, s.Clients[i] = s.Clients[i], slices.DeleteFunc(slices.Clone(s.Clients[i]),
				func(c Call) bool { return !c.Kind.reads() })
		}
	}
}

// ensureClients generates clients unless the faults have come with their own.
func (g *generator) ensureClients() {
	s := g.script
	switch length := max(s.length(), time.Second); {
	case s.Clients != nil:
	case g.IntN(2) == 0:
		g.hotClients(length)
	default:
		g.clients(length)
	}
}

// eachCall calls edit for every call for cacheStore and cacheMixed.
func (g *generator) eachCall(edit func(*Call)) {
	for _, calls := range g.script.Clients {
		for i := range calls {
			if c := &calls[i]; c.Cache == cacheStore || c.Cache == cacheMixed {
				edit(c)
			}
		}
	}
}

// useTags tags most values, and replaces some writes with calls of DeleteTag. On
// nodes with little memory, those calls also overflow the tag table.
func (g *generator) useTags() {
	s := g.script
	s.Source.Tagged = true
	g.ensureClients()
	g.eachCall(func(c *Call) {
		if c.Kind.reads() || c.Kind == Refresh {
			return
		}
		if c.Tags = tagSets[g.IntN(len(tagSets))]; g.IntN(4) > 0 {
			return
		}
		c.Kind, c.Tags, c.Keys = DeleteTag, []string{"a", "a", "b", "ab"}[g.IntN(4)], nil
		for i := range writtenKeys {
			c.Keys = append(c.Keys, keyName(c.Cache, i))
		}
		if s.MaxBytes > 0 {
			for range g.IntN(50) {
				c.UnusedTags = append(c.UnusedTags, fmt.Sprint("unused", g.Uint32()))
			}
		}
	})
}

// useRefresh refreshes values that never expire, both in the background and with
// calls of Refresh. A written value must then stay until a call replaces it.
func (g *generator) useRefresh() {
	s := g.script
	s.Source.RefreshAfter = g.between(100*time.Millisecond, time.Second)
	s.Source.NotFoundPercent = []int{0, 20}[g.IntN(2)]
	g.ensureClients()
	g.eachCall(func(c *Call) {
		if c.Cache == cacheMixed && !c.Kind.reads() && g.IntN(3) == 0 {
			c.Kind, c.Keys = Refresh, c.Keys[:1]
		}
	})
	if g.IntN(3) == 0 {
		g.useTags()
	}
}

// useOutages gives values a short TTL, and makes the source fail or hang up to
// three times, between and during the other faults.
func (g *generator) useOutages() {
	s := g.script
	s.Source = SourceScript{
		TTL:             g.between(700*time.Millisecond, longWait),
		TTLJitter:       []float64{0, 0.2}[g.IntN(2)],
		NegativeTTL:     []time.Duration{0, 300 * time.Millisecond}[g.IntN(2)],
		StaleIfError:    []time.Duration{2 * time.Second, time.Minute, time.Minute}[g.IntN(3)],
		StaleTimeout:    []time.Duration{0, 100 * time.Millisecond}[g.IntN(2)],
		ErrorBackoff:    []time.Duration{0, 400 * time.Millisecond, 2 * time.Second}[g.IntN(3)],
		LoadTimeout:     2 * time.Second,
		NotFoundPercent: []int{0, 10, 30}[g.IntN(3)],
	}
	if g.IntN(3) == 0 {
		s.Source.RefreshAfter = s.Source.TTL / 2
	}
	for range 1 + g.IntN(3) {
		s.Steps = slices.Insert(s.Steps, g.IntN(len(s.Steps)+1), Step{
			After:  g.between(time.Second, 3*time.Second),
			Action: []Action{FailSource, FailSource, FailSource, HangSource}[g.IntN(4)],
			Time:   g.between(time.Second, 5*time.Second),
		})
	}
	g.step(Step{After: 4 * time.Second, Action: Wait})
	g.readThroughClients([]Kind{Set, Set, Delete, Delete, Update, IfAbsent, Refresh, Clear})
}

// useLaggingSource makes the source lag behind the writes.
func (g *generator) useLaggingSource() {
	s := g.script
	s.Source = SourceScript{
		Lag:             g.between(100*time.Millisecond, 600*time.Millisecond),
		NegativeTTL:     time.Minute,
		NotFoundPercent: []int{0, 30}[g.IntN(2)],
	}
	g.step(Step{After: 4 * time.Second, Action: Wait})
	g.readThroughClients([]Kind{Set, Delete, Delete, Delete, Refresh, Clear})
}

// readThroughClients replaces the clients with a reader on each node and two
// writers, which make calls of the given kinds. Writes are rare, so that most
// values live until they expire. Half of the scripts use tags.
func (g *generator) readThroughClients(writes []Kind) {
	s := g.script
	const reads, writePace = 150, 1200 * time.Millisecond
	length := s.length() + time.Second
	s.Clients = make([][]Call, 2*s.Nodes)
	for i := range s.Nodes {
		for range reads {
			cache := []string{cacheMixed, cacheMixed, cacheLoads}[g.IntN(3)]
			c := g.hotCallOn(cache, length/reads, []Kind{Get, Get, Get, Get, Get, Lookup, GetMany})
			s.Clients[i] = append(s.Clients[i], c)
		}
	}
	pace := max(writePace, length/20)
	for _, i := range g.pickNodes(2) {
		for range length / pace {
			s.Clients[s.Nodes+i] = append(s.Clients[s.Nodes+i], g.hotCallOn(cacheMixed, pace, writes))
		}
	}
	if g.IntN(2) == 0 {
		g.useTags()
	}
}
