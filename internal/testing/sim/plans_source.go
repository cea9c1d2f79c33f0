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
			s.ClientNodeCalls = s.Clients[i]
			s.Clients[i] = slices.DeleteFunc(slices.Clone(s.Clients[i]),
				func(c Call) bool { return !c.Kind.reads() })
		}
	}
}

// ensureClients generates clients unless the faults have come with their own.
func (g *generator) ensureClients() {
	s := g.script
	length := max(s.length(), time.Second)
	switch {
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
		c.Tags = tagSets[g.IntN(len(tagSets))]
		if g.IntN(4) > 0 {
			return
		}
		c.Kind = DeleteTag
		c.Tags = []string{"a", "a", "b", "ab"}[g.IntN(4)]
		c.Keys = nil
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
			c.Kind = Refresh
			c.Keys = c.Keys[:1]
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

func (g *generator) useTagsOrLag() { g.oneOf(g.useTags, g.useTags, g.useLaggingSource) }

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

// maybeDelegate leaves only two nodes with a loader in a quarter of the scripts,
// so that the other primaries delegate their loads.
func (g *generator) maybeDelegate() {
	if g.IntN(4) == 0 {
		g.script.Loaderless = g.pickNodes(g.script.Nodes - 2)
	}
}

// numberedKeys returns count keys that start with prefix.
func numberedKeys(prefix string, count int) (keys []string) {
	for i := range count {
		keys = append(keys, fmt.Sprint(prefix, i))
	}
	return keys
}

// useFailingBatches reads and reloads keys in batches, while badKey makes its
// whole batch fail. That failure begins well before the other faults. In some
// scripts the whole source fails for a while too.
func (g *generator) useFailingBatches() {
	s := g.script
	s.Source = SourceScript{
		Batched:       true,
		WrapsNotFound: g.IntN(3) == 0,
		TTL:           time.Second,
		NegativeTTL:   time.Second,
		RefreshAfter:  []time.Duration{0, 500 * time.Millisecond}[g.IntN(2)],
		StaleIfError:  time.Minute,
		ErrorBackoff:  200 * time.Millisecond,
	}
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	g.maybeDelegate()
	const headStart = 7 * time.Second
	s.Steps = slices.Insert(s.Steps, 0,
		Step{After: 500 * time.Millisecond, Action: FailKey, Time: headStart + g.between(0, s.length())},
		Step{After: headStart, Action: Wait})
	if g.IntN(3) == 0 {
		s.Steps = slices.Insert(s.Steps, 1+g.IntN(len(s.Steps)),
			Step{Action: FailSource, Time: g.between(time.Second, 2*time.Second)})
	}
	const calls = 60
	keys := append(numberedKeys("good", 15), badKey)
	s.Clients = make([][]Call, s.Nodes)
	for i := range s.Clients {
		for range calls {
			c := Call{Think: g.between(0, 2*s.length()/calls), Kind: GetMany, Cache: cacheMixed, Keys: keys}
			s.Clients[i] = append(s.Clients[i], c)
		}
		c := &s.Clients[i][g.IntN(calls)]
		c.Kind = []Kind{Set, Delete, Refresh}[g.IntN(3)]
		c.Keys = []string{keys[g.IntN(len(keys))]}
	}
}

// planRefreshEvict refreshes keys while an absent node or a snapshot holds their
// old values. The new values are evicted or expire before the old values return.
func (g *generator) planRefreshEvict() {
	s := g.script
	s.Nodes = 3
	s.ReplicationFactor = 2
	s.MaxLoadTime = min(s.MaxLoadTime, 5*time.Millisecond)
	nodes := g.pickNodes(2)
	actions := [][2]Action{{Pause, Resume}, {Partition, Heal}, {Backup, Restore}, {Kill, Start}}[g.IntN(4)]
	if actions[0] == Kill {
		s.SnapshotEvery = time.Second
	}
	g.step(Step{After: longWait, Action: actions[0], Node: nodes[0], Nodes: nodes[:1]})
	g.step(Step{After: 8 * time.Second, Action: actions[1], Node: nodes[0]})
	g.step(Step{Action: Converge})
	g.step(Step{After: restoreSyncTime, Action: Wait})

	keys := numberedKeys("old", 24)
	calls := []Call{{Kind: GetMany, Cache: cacheMixed, Keys: keys}}
	for key := range slices.Chunk(keys, 1) {
		calls = append(calls, Call{Kind: Refresh, Cache: cacheMixed, Keys: key})
	}
	calls[1].Think = 5 * time.Second // By then, the other nodes have converged.
	if g.IntN(4) == 0 {
		// With this much jitter, some new values expire before the old values.
		s.Source.TTL = 20 * time.Second
		s.Source.TTLJitter = 0.99
	} else {
		s.MaxBytes = 128 << 10
		s.ValueSize = 1000
		for cold := range slices.Chunk(numberedKeys("cold", 200), 10) {
			// Read the keys repeatedly, because the store resists a scan.
			calls = append(calls, slices.Repeat([]Call{{Kind: GetMany, Cache: cacheMixed, Keys: cold}}, 3)...)
		}
	}
	// A Get would hide the return of an old value by loading a newer value.
	for key := range slices.Chunk(slices.Repeat(keys, 10), 1) {
		calls = append(calls, Call{Think: 25 * time.Millisecond, Kind: Lookup, Cache: cacheMixed, Keys: key})
	}
	s.Clients = make([][]Call, s.Nodes)
	s.Clients[nodes[1]] = calls
}
