package inspect

import (
	"math"

	"github.com/peercache/peercache/internal/model/ring"
)

// censusEntries is the number of entries after which a census starts no further
// shard. It keeps a status query cheap, however much the member stores.
const censusEntries = 20_000

// largeSample is the number of visited entries from which a cache's count can be
// scaled up with an error of about 3 %.
const largeSample = 1000

// A census counts the keys for which this member is the primary, so that the sum
// over all members includes each key once.
type census struct {
	available    map[uint32]tally // by namespace ID
	partial      bool             // whether only a sample of the shards was visited
	primaryShare float64          // fraction of the owned shards that the member owns as primary
	scale        float64          // number of primary shards per visited one
}

// A tally counts a cache's visited entries, and the live values among them.
type tally struct{ entries, live int64 }

func (s *Inspector) takeCensus() *census {
	v := s.Local.View.Load()
	owned, primary := v.Current.Count(s.Local.Incarnation)
	c := &census{
		available:    make(map[uint32]tally),
		primaryShare: float64(primary) / float64(max(owned, 1)),
	}
	visited := 0
	shards := 0
	add := func(id uint32, live bool) {
		visited++
		t := c.available[id]
		c.available[id] = tally{t.entries + 1, t.live + int64(boolToInt(live))}
	}
	for shard := range ring.Shards {
		c.partial = visited >= censusEntries
		if c.partial {
			break
		}
		if v.Primary(shard) == s.Local.Incarnation {
			s.Store.Survey(shard, add)
			shards++
		}
	}
	c.scale = float64(primary) / float64(max(shards, 1))
	return c
}

// availableKeys returns the number of keys of an Available cache that has the given
// number of entries on this member. A partial census scales up a large sample.
func (c *census) availableKeys(namespace uint32, entries int64) int64 {
	t := c.available[namespace]
	if !c.partial {
		return t.live
	}
	if t.entries >= largeSample {
		return int64(math.Round(float64(t.live) * c.scale))
	}
	// A small sample supplies only the fraction of live entries, so the result is too
	// high while the member still stores shards that it has handed off.
	estimate := float64(entries) * c.primaryShare
	if t.entries > 0 {
		estimate *= float64(t.live) / float64(t.entries)
	}
	return int64(math.Round(estimate))
}
