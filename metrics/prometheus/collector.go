// Package peercacheprom gives Prometheus what the nodes of a process count.
//
//	prometheus.MustRegister(peercacheprom.NewCollector(node))
//
// All names begin with peercache_. Nothing is gathered between two scrapes, and no key is in a label.
//
// Histograms have buckets with fixed bounds, and those of a native histogram beside them, for a
// Prometheus that scrapes these. The node counts durations in steps of at most an eighth, so what
// fell next to a bound may be counted on its other side. Of hits in the process one in 64 is
// measured, and counts for all.
package peercacheprom

import (
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/peercache/peercache"
)

func describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("peercache_"+name, help, labels, nil)
}

// What the collector gives.
var (
	requests       = describe("requests_total", "Keys that this process asked for, wrote or deleted, by how that ended.", "cache", "op", "result")
	requestTime    = describe("request_duration_seconds", "How long such a request took. One hit in 64 is measured, and counts for all.", "cache", "op", "result")
	loads          = describe("loads_total", "Keys that the loader was called for in this process, by what came of it.", "cache", "outcome")
	loadTime       = describe("load_duration_seconds", "How long the loader took.", "cache")
	loadsCoalesced = describe("loads_coalesced_total", "Callers that shared a load which another one had begun.", "cache")
	loadsInFlight  = describe("loads_in_flight", "Keys that the loader was called for and has not returned.", "cache")
	entries        = describe("entries", "Entries held: in the store, and decoded copies in the near tier.", "cache", "tier")
	bytes          = describe("bytes", "Memory of these entries.", "cache", "tier")
	limit          = describe("limit_bytes", "The bound on the memory of all caches, MaxBytes.")
	evictions      = describe("evictions_total", "Entries that had to make room.", "cache")
	expirations    = describe("expirations_total", "Entries that expired and whose room was used again.", "cache")
	ageAtHit       = describe("entry_age_at_hit_seconds", "How long before a hit the value was written or loaded. One hit in 64 is measured, and counts for all.", "cache")
	ageAtEviction  = describe("entry_age_at_eviction_seconds", "How long before it had to make room an entry was written or loaded.", "cache")
	peerRequests   = describe("peer_requests_total", "Requests to another member. What its caller gave up is not counted.", "peer", "outcome")
	peerLatency    = describe("peer_latency_seconds", "How long another member took for a request that needed no load.", "peer")
	hedges         = describe("hedges_total", "Requests that went to a second owner because the first took longer than usual.")
	members        = describe("members", "Members of the cluster as this process sees them.", "state")
	shards         = describe("shards", "Shards that this process owns. Some of the data of one that is filling is with other owners only.", "role", "state")
	tableChanges   = describe("table_changes_total", "How often members or tables changed.")
	tableDigest    = describe("table_digest_info", "The table by which keys are found. Members with different digests do not see the same cluster.", "digest")
	partialWrites  = describe("partial_writes_total", "Writes that an owner which may be living did not confirm in time.")
	pauses         = describe("pauses_total", "How often this process did not run for a while.")
	clockOffset    = describe("clock_offset_seconds", "How far the clock of another member is ahead of this one.", "peer")
	repairBytes    = describe("repair_bytes_total", "Bytes copied between members to fill and mend shards.", "direction")
	auditChecked   = describe("audit_checked_total", "Writes of this process that were read again from all owners, so long after they were made.", "after")
	auditDisagreed = describe("audit_disagreed_total", "Of these, the ones that an owner lacked.", "after")
	groupEpoch     = describe("group_epoch", "How often the members changed that have linearizable caches. 0: there are none.")
	groupInfo      = describe("group_info", "The group of members that have linearizable caches, and the name of its leader, which is empty while none is known.", "generation", "leader")
	groupVoters    = describe("group_voters", "Members of the group that vote. Most of them have to live.")
	groupLease     = describe("group_lease", "1: this process may answer for linearizable caches; 0: it is cut off from the majority, or there are none.")
	groupLost      = describe("group_shards_lost_total", "Shards of linearizable caches of which all owners were gone at once.")
	descriptions   = []*prometheus.Desc{
		requests, requestTime, loads, loadTime, loadsCoalesced, loadsInFlight, entries, bytes, limit, evictions, expirations, ageAtHit, ageAtEviction,
		peerRequests, peerLatency, hedges, members, shards, tableChanges, tableDigest, partialWrites, pauses, clockOffset, repairBytes,
		auditChecked, auditDisagreed, groupEpoch, groupInfo, groupVoters, groupLease, groupLost,
	}
)

// NewCollector returns a collector that reads the nodes' counters when it is scraped. Several nodes,
// of different clusters say, are shown as one: their sums. To tell them apart register a collector
// for each, with a label of its own:
//
//	for _, node := range nodes {
//		labels := prometheus.Labels{"node": node.Self().Name}
//		prometheus.WrapRegistererWith(labels, prometheus.DefaultRegisterer).MustRegister(peercacheprom.NewCollector(node))
//	}
//
// The label peer is a member's [peercache.Config].Name. Members of one name are shown as one.
func NewCollector(nodes ...*peercache.Node) prometheus.Collector {
	return collector(nodes)
}

type collector []*peercache.Node

// Describe implements [prometheus.Collector].
func (c collector) Describe(to chan<- *prometheus.Desc) {
	for _, d := range descriptions {
		to <- d
	}
}

// Collect implements [prometheus.Collector].
func (c collector) Collect(to chan<- prometheus.Metric) {
	s := newSheet()
	states := make(map[uint64]peercache.MemberState)
	for _, node := range c {
		s.addNode(node.Stats())
		s.addGroup(node.Group())
		for _, name := range node.Caches() {
			if stats, ok := node.CacheStats(name); ok {
				s.addCache(name, stats)
			}
		}
		for _, m := range node.Members() {
			states[m.Incarnation] = m.State
		}
	}
	for state := peercache.MemberJoining; state <= peercache.MemberLeaving; state++ {
		s.gauge(members, 0, state.String())
	}
	for _, state := range states {
		s.gauge(members, 1, state.String())
	}
	s.send(to)
}

func (s *sheet) addCache(name string, c peercache.CacheStats) {
	for _, r := range c.Requests {
		s.count(requests, r.Count, name, r.Op, r.Result)
		s.times(requestTime, durations, r.Time, name, r.Op, r.Result)
	}
	s.count(loads, c.LoadsOK, name, "ok")
	s.count(loads, c.LoadsAbsent, name, "absent")
	s.count(loads, c.LoadErrors, name, "error")
	s.times(loadTime, durations, c.LoadTime, name)
	s.count(loadsCoalesced, c.Coalesced, name)
	s.gauge(loadsInFlight, float64(c.LoadsInFlight), name)
	s.gauge(entries, float64(c.Entries), name, "store")
	s.gauge(entries, float64(c.NearEntries), name, "near")
	s.gauge(bytes, float64(c.Bytes), name, "store")
	s.gauge(bytes, float64(c.NearBytes), name, "near")
	s.count(evictions, c.Evictions, name)
	s.count(expirations, c.Expirations, name)
	s.times(ageAtHit, ages, c.AgeAtHit, name)
	s.times(ageAtEviction, ages, c.AgeAtEviction, name)
}

func (s *sheet) addGroup(g peercache.GroupStats) {
	lease := 0.0
	if g.LeaseLeft > 0 {
		lease = 1
	}
	s.gauge(groupEpoch, float64(g.Epoch))
	s.info(groupInfo, digestText(g.Generation), g.Leader.Name)
	s.gauge(groupVoters, float64(len(g.Voters)))
	s.gauge(groupLease, lease)
	s.count(groupLost, g.ShardsLost)
}

func (s *sheet) addNode(n peercache.Stats) {
	s.gauge(limit, float64(n.MaxBytes))
	s.count(hedges, n.Hedges)
	replicas, replicasFilled := n.ShardsOwned-n.ShardsPrimary, n.ShardsSynced-n.PrimaryShardsSynced
	s.gauge(shards, float64(n.PrimaryShardsSynced), "primary", "filled")
	s.gauge(shards, float64(n.ShardsPrimary-n.PrimaryShardsSynced), "primary", "filling")
	s.gauge(shards, float64(replicasFilled), "replica", "filled")
	s.gauge(shards, float64(replicas-replicasFilled), "replica", "filling")
	s.count(tableChanges, int64(n.Views))
	s.info(tableDigest, digestText(n.TableDigest))
	s.count(partialWrites, n.PartialWrites)
	s.count(pauses, int64(n.Pauses))
	s.count(repairBytes, n.SyncBytes, "received")
	s.count(repairBytes, n.SyncBytesSent, "sent")
	for _, a := range n.Audits {
		after := fmt.Sprintf("%gs", a.After.Seconds())
		s.count(auditChecked, a.Checked, after)
		s.count(auditDisagreed, a.Mismatches, after)
	}
	for _, p := range n.Peers {
		s.count(peerRequests, p.Answers, p.Name, "ok")
		s.count(peerRequests, p.Failures, p.Name, "error")
		s.times(peerLatency, durations, p.Time, p.Name)
		s.farthest(clockOffset, p.ClockOffset.Seconds(), p.Name)
	}
}
