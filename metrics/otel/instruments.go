package peercacheotel

import (
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/peercache/peercache"
)

// A kind says what becomes of an instrument's values.
type kind int

const (
	counter kind = iota
	level        // rises and falls; those of several processes can be added up
	seconds      // a counter of time
	offset       // a time that is not added up
)

// observed are the instruments that are read when metrics are collected.
var observed = []struct {
	name  string
	kind  kind
	unit  string
	about string
}{
	{"peercache.cache.requests", counter, "{request}", "Keys that this process asked for, wrote or deleted, by how that ended"},
	{"peercache.cache.request.time", seconds, "s", "How long all of these took together; of hits one in 64 is measured, and counts for all"},
	{"peercache.cache.entries", level, "{entry}", "Entries held: in the store, and decoded copies in the near tier"},
	{"peercache.cache.size", level, "By", "Memory of these entries"},
	{"peercache.cache.evictions", counter, "{entry}", "Entries that had to make room"},
	{"peercache.cache.expirations", counter, "{entry}", "Entries that expired and whose room was used again"},
	{"peercache.limit", level, "By", "The bound on the memory of all caches"},
	{"peercache.loads", counter, "{load}", "Keys that the loader was called for, by what came of it"},
	{"peercache.load.coalesced", counter, "{request}", "Callers that shared a load which another one had begun"},
	{"peercache.load.active", level, "{load}", "Keys that the loader was called for and has not returned"},
	{"peercache.peer.requests", counter, "{request}", "Requests to another member, but for those that their caller gave up"},
	{"peercache.peer.hedges", counter, "{request}", "Requests that went to a second owner because the first took longer than usual"},
	{"peercache.peer.clock_offset", offset, "s", "How far the clock of another member is ahead of this one"},
	{"peercache.members", level, "{member}", "Members of the cluster as this process sees them"},
	{"peercache.shards", level, "{shard}", "Shards that this process owns"},
	{"peercache.table.info", level, "1", "The table by which keys are found; members with different digests do not see the same cluster"},
	{"peercache.table.changes", counter, "{change}", "How often members or tables changed"},
	{"peercache.partial_writes", counter, "{write}", "Writes that an owner which may be living did not confirm in time"},
	{"peercache.pauses", counter, "{pause}", "How often this process did not run for a while"},
	{"peercache.repair.io", counter, "By", "Bytes copied between members to fill and mend shards"},
	{"peercache.audit.checked", counter, "{write}", "Writes of this process that were read again from all owners, so long after they were made"},
	{"peercache.audit.disagreed", counter, "{write}", "Of these, the ones that an owner lacked"},
	{"peercache.group.epoch", level, "{change}", "How often the members changed that have linearizable caches; 0: there are none"},
	{"peercache.group.info", level, "1", "The group of members that have linearizable caches, and the name of its leader, which is empty while none is known"},
	{"peercache.group.voters", level, "{member}", "Members of the group that vote; most of them have to live"},
	{"peercache.group.lease", level, "1", "1: this process may answer for linearizable caches"},
	{"peercache.group.shards_lost", counter, "{shard}", "Shards of linearizable caches of which all owners were gone at once"},
}

// durations are the bounds of histograms, in seconds. Most of what travels takes less than the 5 ms
// with which the SDK's begin.
var durations = []float64{1e-4, 2.5e-4, 5e-4, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30}

func newHistogram(m metric.Meter, name, about string) (metric.Float64Histogram, error) {
	return m.Float64Histogram(name, metric.WithUnit("s"), metric.WithDescription(about), metric.WithExplicitBucketBoundaries(durations...))
}

// A sheet takes the values of one collection, by the names of the instruments.
type sheet struct {
	metric.Observer
	ints   map[string]metric.Int64Observable
	floats map[string]metric.Float64Observable
}

// observe has a meter read the counters of a node.
func observe(m metric.Meter, node *peercache.Node) (metric.Registration, error) {
	s := sheet{ints: make(map[string]metric.Int64Observable), floats: make(map[string]metric.Float64Observable)}
	var all []metric.Observable
	var errs []error
	for _, in := range observed {
		unit, about := metric.WithUnit(in.unit), metric.WithDescription(in.about)
		var err error
		switch in.kind {
		case counter:
			s.ints[in.name], err = m.Int64ObservableCounter(in.name, unit, about)
		case level:
			s.ints[in.name], err = m.Int64ObservableUpDownCounter(in.name, unit, about)
		case seconds:
			s.floats[in.name], err = m.Float64ObservableCounter(in.name, unit, about)
		case offset:
			s.floats[in.name], err = m.Float64ObservableGauge(in.name, unit, about)
		}
		errs = append(errs, err)
		if i := s.ints[in.name]; i != nil {
			all = append(all, i)
		} else {
			all = append(all, s.floats[in.name])
		}
	}
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	return m.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		s := sheet{o, s.ints, s.floats}
		s.addNode(node)
		for _, name := range node.Caches() {
			if stats, ok := node.CacheStats(name); ok {
				s.addCache(name, stats)
			}
		}
		return nil
	}, all...)
}

// with returns attributes: names and values in turn.
func with(pairs []string) metric.ObserveOption {
	attributes := make([]attribute.KeyValue, 0, len(pairs)/2)
	for i := 0; i < len(pairs); i += 2 {
		attributes = append(attributes, attribute.String(pairs[i], pairs[i+1]))
	}
	return metric.WithAttributes(attributes...)
}

func (s *sheet) add(name string, v int64, pairs ...string) {
	s.ObserveInt64(s.ints[name], v, with(pairs))
}

func (s *sheet) addSeconds(name string, v float64, pairs ...string) {
	s.ObserveFloat64(s.floats[name], v, with(pairs))
}

func (s *sheet) addCache(name string, c peercache.CacheStats) {
	for _, r := range c.Requests {
		s.add("peercache.cache.requests", r.Count, "cache", name, "op", r.Op, "result", r.Result)
		s.addSeconds("peercache.cache.request.time", r.Time.Sum.Seconds(), "cache", name, "op", r.Op, "result", r.Result)
	}
	s.add("peercache.cache.entries", c.Entries, "cache", name, "tier", "store")
	s.add("peercache.cache.entries", c.NearEntries, "cache", name, "tier", "near")
	s.add("peercache.cache.size", c.Bytes, "cache", name, "tier", "store")
	s.add("peercache.cache.size", c.NearBytes, "cache", name, "tier", "near")
	s.add("peercache.cache.evictions", c.Evictions, "cache", name)
	s.add("peercache.cache.expirations", c.Expirations, "cache", name)
	s.add("peercache.loads", c.LoadsOK, "cache", name, "outcome", "ok")
	s.add("peercache.loads", c.LoadsAbsent, "cache", name, "outcome", "absent")
	s.add("peercache.loads", c.LoadErrors, "cache", name, "outcome", "error")
	s.add("peercache.load.coalesced", c.Coalesced, "cache", name)
	s.add("peercache.load.active", c.LoadsInFlight, "cache", name)
}

func (s *sheet) addNode(node *peercache.Node) {
	n := node.Stats()
	s.add("peercache.limit", n.MaxBytes)
	s.add("peercache.peer.hedges", n.Hedges)
	s.add("peercache.table.info", 1, "digest", fmt.Sprintf("%016x", n.TableDigest))
	s.add("peercache.table.changes", int64(n.Views))
	s.add("peercache.partial_writes", n.PartialWrites)
	s.add("peercache.pauses", int64(n.Pauses))
	s.add("peercache.repair.io", n.SyncBytes, "direction", "received")
	s.add("peercache.repair.io", n.SyncBytesSent, "direction", "sent")

	replicas, replicasFilled := n.ShardsOwned-n.ShardsPrimary, n.ShardsSynced-n.PrimaryShardsSynced
	s.add("peercache.shards", int64(n.PrimaryShardsSynced), "role", "primary", "state", "filled")
	s.add("peercache.shards", int64(n.ShardsPrimary-n.PrimaryShardsSynced), "role", "primary", "state", "filling")
	s.add("peercache.shards", int64(replicasFilled), "role", "replica", "state", "filled")
	s.add("peercache.shards", int64(replicas-replicasFilled), "role", "replica", "state", "filling")

	states := make(map[peercache.MemberState]int64)
	for _, m := range node.Members() {
		states[m.State]++
	}
	for state := peercache.MemberJoining; state <= peercache.MemberLeaving; state++ {
		s.add("peercache.members", states[state], "state", state.String())
	}
	for _, a := range n.Audits {
		after := fmt.Sprintf("%gs", a.After.Seconds())
		s.add("peercache.audit.checked", a.Checked, "after", after)
		s.add("peercache.audit.disagreed", a.Mismatches, "after", after)
	}
	g, lease := node.Group(), int64(0)
	if g.LeaseLeft > 0 {
		lease = 1
	}
	s.add("peercache.group.epoch", int64(g.Epoch))
	s.add("peercache.group.info", 1, "generation", fmt.Sprintf("%016x", g.Generation), "leader", g.Leader.Name)
	s.add("peercache.group.voters", int64(len(g.Voters)))
	s.add("peercache.group.lease", lease)
	s.add("peercache.group.shards_lost", g.ShardsLost)
	for _, p := range n.Peers {
		s.add("peercache.peer.requests", p.Answers, "peer", p.Name, "outcome", "ok")
		s.add("peercache.peer.requests", p.Failures, "peer", p.Name, "outcome", "error")
		s.addSeconds("peercache.peer.clock_offset", p.ClockOffset.Seconds(), "peer", p.Name)
	}
}
