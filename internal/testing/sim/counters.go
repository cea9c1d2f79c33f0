package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/startup"
)

// Each increment of a counter adds a different power of four. The digits of a result in
// base 4 therefore show how often each increment has been counted.

const cacheCounters = "counters"

// planFleetCounters makes all nodes increment the same counter at the same moment, so that
// the primary sums the increments. Each node increments each counter twice, about a
// second apart.
func (g *generator) planFleetCounters() {
	const pace = 100 * time.Millisecond
	s := g.script
	g.fleetCluster()
	g.fleetFaults()
	s.Delay = max(s.Delay, time.Millisecond)
	if g.IntN(3) == 0 {
		s.WriteTimeout = g.between(4*s.Delay, 12*s.Delay+4*s.Jitter)
	}
	for tick := range min(int(s.length()/pace), 60) {
		g.incrementTwice(fmt.Sprint("n", tick), time.Duration(tick)*pace, time.Second)
	}
}

// planAsyncCounters runs asynchronous increments. A new counter starts so often that some
// counts are always queued for the replicas. Its second increments come before or after the
// queue is flushed.
func (g *generator) planAsyncCounters() {
	const pace = replication.FillDelay / 2
	s := g.script
	s.AsyncIncrements = true
	g.step(Step{After: asyncWarmUp, Action: Wait})
	g.oneOf(g.planDeploy, g.planDeploy, g.planStorm, g.planPause, g.planCrash, g.planPartition, g.planLinkRelay)
	for tick := range min(int((s.length()-asyncWarmUp)/pace), 400) {
		lag := []time.Duration{pace, 3 * pace, time.Second}[g.IntN(3)]
		g.incrementTwice(fmt.Sprint("n", tick), asyncWarmUp+time.Duration(tick)*pace, lag)
	}
}

// asyncWarmUp outlasts the grace period of the cluster's start, in which the shards count as
// moving and all increments wait for the replicas.
const asyncWarmUp = 6 * time.Second

// incrementTwice makes each node increment a counter at the given time, and again after lag. A
// call has its own client, so a slow call delays no other call.
func (g *generator) incrementTwice(key string, at, lag time.Duration) {
	s := g.script
	for _, think := range []time.Duration{at, at + lag} {
		for range s.Nodes {
			call := Call{Think: think, Kind: Increment, Cache: cacheCounters, Keys: []string{key}}
			s.Clients = append(s.Clients, []Call{call})
		}
	}
}

// digitOf returns how often a result includes the increment of a client.
func (s *Script) digitOf(result int64, client int) int64 { return result / s.deltaOf(client) % 4 }

func (s *Script) deltaOf(client int) int64 { return 1 << (2 * (client % (2 * s.Nodes))) }

func (r *caller) increment(ctx context.Context, key string) {
	open, _ := r.w.counters.LoadOrStore(r.cache.Node(), sync.OnceValues(func() (*peercache.Cache[int64], error) {
		var opts peercache.Options[int64]
		startup.CacheSettingsOf(&opts).AsyncIncrements = r.w.script.AsyncIncrements
		return peercache.New(r.cache.Node(), cacheCounters, opts)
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
	return c.orderedBefore(earlier, op) && earlier.Call.Losses == op.Return.Losses && !c.mayBeUnreplicated(earlier) &&
		(len(c.result.cut) == 0 || c.result.cut[0] > op.Return.At || !slices.ContainsFunc(c.ops, fromOtherSide))
}

// mayBeUnreplicated reports whether an acknowledged increment is asynchronous, and its primary
// may have been killed, paused or cut off before the count reached the replicas.
func (c *checker) mayBeUnreplicated(op *Op) bool {
	s := c.result.Script
	replicatedAt := op.Return.At + replication.FillDelay + s.Delay + s.Jitter
	inTransit := func(at time.Duration) bool { return op.Call.At <= at && at <= replicatedAt }
	faults := slices.Concat(c.result.killed[c.key], c.result.paused, c.result.cut)
	return s.AsyncIncrements && slices.ContainsFunc(faults, inTransit)
}
