package sim

import (
	"fmt"
	"slices"
	"time"
)

// The plans in this file test loaders that read other keys of their own cache.

// chains is the number of rows, each of which has a fragment and a page.
const chains = 4

// chainKeys returns the keys of a row and of the values that are derived from it,
// in that order.
func chainKeys(number int) (keys []string) {
	for _, layer := range layers {
		keys = append(keys, fmt.Sprint(layer, "/", number))
	}
	return keys
}

// useDerived invalidates derived values while they are being read.
func (g *generator) useDerived() {
	g.script.Source.Tagged = true
	g.maybeDelegate()
	g.step(Step{After: 2 * time.Second, Action: Wait})
	g.derivedClients(cacheMixed, 200*time.Millisecond, []Kind{Clear, Clear, DeleteTag, Delete})
}

// useLaggingDerived derives values from a lagging source. Invalidations are so
// rare that a value can outlive the lag.
func (g *generator) useLaggingDerived() {
	g.script.Source = SourceScript{Tagged: true, Lag: g.between(200*time.Millisecond, 600*time.Millisecond)}
	g.maybeDelegate()
	g.step(Step{After: 6 * time.Second, Action: Wait})
	g.derivedClients(cacheMixed, 2*time.Second, []Kind{Clear, DeleteTag, DeleteTag, Delete})
}

// smallSkewOrAnyFaults sets the clocks slightly apart in half of the scripts, so
// that the members disagree on the age of a value and on the end of a lag.
func (g *generator) smallSkewOrAnyFaults() {
	g.oneOf(g.anyFaults, func() {
		for i := range g.script.Nodes {
			g.step(Step{Action: Skew, Node: i, Time: g.between(-200*time.Millisecond, 200*time.Millisecond)})
		}
	})
}

// derivedClients replaces the clients with a reader on each node and one writer,
// which invalidates chains with calls of the given kinds, about once per pace.
// Half of the scripts use LoadMany.
func (g *generator) derivedClients(cache string, pace time.Duration, kinds []Kind) {
	s := g.script
	s.Source.Batched = g.IntN(2) == 0
	// With short loads and uneven delays, a nested read fits between the moments at
	// which an invalidation reaches two members.
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	s.Jitter = max(s.Jitter, 5*time.Millisecond)
	var keys []string
	for i := range chains {
		keys = append(keys, chainKeys(i)...)
	}
	const reads = 150
	length := s.length()
	s.Clients = make([][]Call, 2*s.Nodes)
	for i := range s.Nodes {
		for range reads {
			c := Call{Think: g.between(0, 2*length/reads), Kind: Get, Cache: cache}
			for _, k := range g.Perm(len(keys))[:1+g.IntN(5)] {
				c.Keys = append(c.Keys, keys[k])
			}
			if len(c.Keys) > 1 {
				c.Kind = GetMany
			}
			s.Clients[i] = append(s.Clients[i], c)
		}
	}
	var writes []Call
	pace = max(pace, length/50)
	for range length / pace {
		c := Call{Think: g.between(pace/2, pace*3/2), Kind: kinds[g.IntN(len(kinds))], Cache: cache, Keys: keys}
		switch c.Kind {
		case Delete:
			for c.Keys = range slices.Chunk(chainKeys(g.IntN(chains)), 1) {
				writes = append(writes, c)
				c.Think = 0
			}
			continue
		case DeleteTag:
			c.Tags = []string{"a", "ab"}[g.IntN(2)]
		}
		writes = append(writes, c)
	}
	s.Clients[s.Nodes+g.IntN(s.Nodes)] = writes
}
