package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// Each increment of a counter adds a different power of four. The digits of a result in
// base 4 therefore show how often each increment has been counted.

const cacheCounters = "counters"

// planFleetCounters makes all nodes increment the same counter at the same moment, so that
// the primary sums the increments. Each node increments each counter twice, about a
// second apart.
func (g *generator) planFleetCounters() {
	const pace, lag = 100 * time.Millisecond, 10
	s := g.script
	g.fleetCluster()
	g.fleetFaults()
	s.Delay = max(s.Delay, time.Millisecond)
	if g.IntN(3) == 0 {
		s.WriteTimeout = g.between(4*s.Delay, 12*s.Delay+4*s.Jitter)
	}
	ticks := min(int(s.length()/pace), 60)
	for tick := range ticks { // A call has its own client, so a slow call delays no other call.
		for digit := range 2 * s.Nodes {
			at := time.Duration(tick+digit/s.Nodes*lag) * pace
			s.Clients = append(s.Clients, []Call{{
				Think: at, Kind: Increment, Cache: cacheCounters, Keys: []string{fmt.Sprint("n", tick)},
			}})
		}
	}
}

// digitOf returns how often a result includes the increment of a client.
func (s *Script) digitOf(result int64, client int) int64 { return result / s.deltaOf(client) % 4 }

func (s *Script) deltaOf(client int) int64 { return 1 << (2 * (client % (2 * s.Nodes))) }

func (r *caller) increment(ctx context.Context, key string) {
	open, _ := r.w.counters.LoadOrStore(r.cache.Node(), sync.OnceValues(func() (*peercache.Cache[int64], error) {
		return peercache.New(r.cache.Node(), cacheCounters, peercache.Options[int64]{})
	}))
	cache, err := open.(func() (*peercache.Cache[int64], error))()
	if err != nil {
		return // The node has stopped.
	}
	op := r.newOp(Increment, key)
	count, err := peercache.Increment(ctx, cache, key, r.w.script.deltaOf(r.client))
	op.Value = strconv.FormatInt(count.Value, 4)
	op.recordWrite(err)
	r.finish(op)
}

// checkCounter checks that each result includes its own increment and the increments that
// were acknowledged earlier, and includes no increment twice.
func (c *checker) checkCounter() {
	for _, op := range c.ops {
		if op.Outcome != Done {
			continue
		}
		result, _ := strconv.ParseInt(op.Value, 4, 64)
		for _, other := range c.ops {
			switch times := c.result.Script.digitOf(result, other.Client); {
			case times > 1:
				c.violate("counted twice", "%v\nin: %v", other, op)
			case times == 1 && (other.Outcome == NoEffect || other.Call.Seq > op.Return.Seq):
				c.violate("impossible count", "%v\nin: %v", other, op)
			case times == 0 && (other == op || c.mustInclude(op, result, other)):
				c.violate("lost increment", "%v\nin: %v", other, op)
			}
		}
	}
}

// mustInclude reports whether the result of op must include an earlier increment. After a
// partition, the count of the other side may have replaced that increment.
func (c *checker) mustInclude(op *Op, result int64, earlier *Op) bool {
	fromOtherSide := func(x *Op) bool {
		return c.result.Script.digitOf(result, x.Client) > 0 &&
			!c.inAncestorDomain(x, earlier) && !c.inAncestorDomain(earlier, x)
	}
	return c.orderedBefore(earlier, op) && earlier.Call.Losses == op.Return.Losses &&
		(len(c.result.cut) == 0 || c.result.cut[0] > op.Return.At || !slices.ContainsFunc(c.ops, fromOtherSide))
}
