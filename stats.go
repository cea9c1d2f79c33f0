package peercache

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

// Stats is what a node knows of itself at one moment. Counters begin at zero
// with the node and never go back.
type Stats struct {
	State       MemberState // of this node
	TableDigest uint64      `json:",string"` // equal on all members that see the same cluster
	Bytes       int64       // memory held by all caches, and what these take themselves
	MaxBytes    int64       // its bound

	Shards        int // of the whole cluster, always 4,096
	ShardsOwned   int // shards of which it is an owner in the present table; none while it joins
	ShardsPrimary int // those of them whose first owner it is
	ShardsSynced  int // those of them whose entries have all arrived

	PrimaryShardsSynced int // the same of those whose first owner it is

	ShardsSyncing  int   // shards that are being filled, or of which something was missed and is being copied; those that it is to own count too
	SyncBytes      int64 // received to fill and mend shards
	SyncBytesSent  int64 // sent to others for that
	SyncOmitted    int64 // entries that were too large to be copied to another holder, and shards that another one could not give; each is logged
	ReplicasBehind int   // pairs of a shard and a replica that may be behind this node
	PartialWrites  int64 // writes of this node of which an owner that may be living did not confirm its copy in time
	PartitionHeals int64 // how often this node met members of another side of a split
	Hedges         int64 // requests that went to a second owner because the first took longer than usual

	Views          uint64        // how often members or tables changed
	LastViewChange time.Time     // by this node's clock
	ClockSkewed    bool          // this node's clock is too far from the others': it stays out of the tables
	ClockOffset    time.Duration // how far this node's clock is ahead of the median of all members' clocks that it knows
	ClocksRefused  int64         // stamps and readings of others that were too far ahead to be followed
	Pauses         uint64        // how often this process did not run for a while
	ConnsRejected  uint64        // incoming connections that were rejected during the handshake, or broke
	EventsDropped  uint64        // calls of Events that a slow callback kept from being made
	Seeds          []SeedStats   // in the order of their addresses, once the first round is over
	DiscoverErr    error         // why Config.Discover failed last; nil: it did not
	AnnounceErr    error         // why a node that is mounted in your server has not joined; nil: it has, was not tried yet, or is not mounted
	Peers          []PeerStats   // the other members
	Audits         []AuditStats  // the earliest readings first

	KeyEventsDropped uint64 // calls of Events.Key that a slow callback kept from being made
}

// UnmarshalJSON reads what [encoding/json] makes of a Stats. Errors come back as their text.
func (s *Stats) UnmarshalJSON(data []byte) error {
	type plain Stats
	return protocol.UnmarshalTextErrors(data, (*plain)(s), &s.DiscoverErr, &s.AnnounceErr)
}

// AuditStats says what came of reading some writes of this node again from all owners of their keys,
// see [Config].AuditOneIn.
type AuditStats struct {
	After      time.Duration // how long after the write
	Checked    int64         // writes of which all owners could tell, or one was known to lack it
	Mismatches int64         // of those, the ones that an owner lacked
}

// Stats returns the node's counters and state. It is cheap enough to be
// called every second.
func (n *Node) Stats() Stats {
	v := n.local.View.Load()
	copies, primaries := v.Current.Count(n.local.Incarnation)
	repair, missing := n.shards.Stats(), n.shards.Missing(v)
	s := Stats{
		Peers:          []PeerStats{}, // not null in JSON
		State:          MemberState(n.local.State.Load()),
		TableDigest:    v.Digest,
		Shards:         ring.Shards,
		ShardsOwned:    copies,
		ShardsPrimary:  primaries,
		ShardsSynced:   copies - len(missing),
		ShardsSyncing:  repair.Syncing,
		SyncBytes:      repair.Received,
		SyncBytesSent:  repair.Sent,
		SyncOmitted:    repair.Omitted,
		ReplicasBehind: repair.Pending,
		PartialWrites:  n.replicator.PartialCount(),
		PartitionHeals: repair.PartitionHeals,
		Hedges:         n.peers.Hedges.Load(),
		Views:          v.Serial + 1,
		LastViewChange: v.Since,
		ClockSkewed:    n.local.Skew.Skewed(),
		ClockOffset:    n.local.Skew.Offset(),
		ClocksRefused:  n.local.HLC.Rejected.Load(),
		Pauses:         n.local.Pauses.Check(),
		ConnsRejected:  n.peers.Inbound.RefusedCount(),
		EventsDropped:  n.events.Dropped(),
	}
	s.PrimaryShardsSynced = primaries
	for _, shard := range missing {
		if v.ReplicaIndex(n.local.Incarnation, shard) == 0 {
			s.PrimaryShardsSynced--
		}
	}
	s.KeyEventsDropped = n.store.WatchDropped()
	seeds, discoverErr := n.membership.Seeds()
	s.Seeds = make([]SeedStats, 0, len(seeds))
	for _, seed := range seeds {
		seed.Err = protocol.AsTextError(seed.Err)
		s.Seeds = append(s.Seeds, SeedStats(seed))
	}
	s.DiscoverErr, s.AnnounceErr = protocol.AsTextError(discoverErr), protocol.AsTextError(n.membership.AnnounceErr())
	s.Bytes, s.MaxBytes = n.memory.Used()
	for _, r := range n.audit.Stats() {
		s.Audits = append(s.Audits, AuditStats(r))
	}
	heard := n.peers.Inbound.LastHeard()
	for _, m := range v.Members {
		if m.Incarnation == n.local.Incarnation {
			continue
		}
		p := newPeerStats(m.Member, n.peers.Stats(m.Member))
		if at := heard[m.Incarnation]; at.After(p.LastHeard) {
			p.LastHeard = at
		}
		s.Peers = append(s.Peers, p)
	}
	return s
}

// CacheStats count what happened to a cache on one node since it was made. When it is closed and
// made again they go on.
type CacheStats struct {
	Gets           int64 // keys asked for by this process
	Misses         int64 // of those, the ones that no member held an answer to: the key was loaded, here or elsewhere, has no value, or failed
	Hits           int64 // of those, answered from this node's own store
	NearHits       int64 // of those, answered from decoded copies in this process
	PeerLoads      int64 // requests for keys to other members
	PeerErrors     int64 // of those, failed
	Loads          int64 // keys that the loader was called for in this process
	LoadsInFlight  int64 // of those, the ones for which it has not returned
	Coalesced      int64 // callers that shared a load which another one had begun
	LoadsOK        int64 // loads that returned a value
	LoadsAbsent    int64 // loads that returned that there is none
	LoadErrors     int64 // loads that failed
	DecodeErrors   int64 // values that the cluster held and this process could not decode: misses where there is a loader, errors otherwise
	LoadsTooLarge  int64 // loads whose value is too large to keep: it was returned to the callers, and the next Get loads it again
	LoadsQueued    int64 // calls of the loader that had to wait, as MaxLoads ran
	LoadsWaiting   int64 // of those, waiting now
	ServerRequests int64 // requests of other members
	Sets           int64 // keys written by this process
	Deletes        int64 // keys deleted by this process
	Evictions      int64 // entries that had to make room on this node
	Expirations    int64 // entries that expired on this node and whose room was used again

	Entries     int64 // held by this node, what stands for deleted keys included
	Bytes       int64 // memory that they take
	NearEntries int64 // decoded copies
	NearBytes   int64 // memory that they take, as estimated

	Requests      []RequestStats // what became of Gets, Sets and Deletes, without what did not occur
	LoadTime      Histogram      // how long the loader took, for each key
	AgeAtHit      Histogram      // how long before a Get hit a value it was written or loaded; one hit in 64 is measured, and counts for all
	AgeAtEviction Histogram      // the same for entries that had to make room
}

// HitRatio returns the part of the keys asked for that the cluster had an answer to, from 0 to 1:
// (Gets - Misses) / Gets. An answer is a value, or the memory that there is none ([Options].NegativeTTL).
// For the whole cluster take the sums over all members. 0: no key was asked for.
func (s CacheStats) HitRatio() float64 { return float64(s.Gets-s.Misses) / float64(max(s.Gets, 1)) }

// RequestStats are the requests of this process for keys that ended in one way. A call for several
// keys counts once for each, with the time that it took.
type RequestStats struct {
	Op     string    // "get", "set" or "delete"; an Update or Touch is a get and a set
	Result string    // of a get "near", "store", "peer", "negative", "load", "absent" or "error"; of others "ok", "conflict" or "error"
	Count  int64     // exact, also where one in 64 is measured
	Time   Histogram // from the call to its end; of hits in this process one in 64 is measured, and counts for all
}

// A Histogram says how long many things took. Count, an int64, is how many they were, and Sum, a
// [time.Duration], that of all. Buckets, shortest first and without those that are empty, each have
// the Count of durations between From and Below, which is at most an eighth longer. The method
// Quantile(q float64) returns the [time.Duration] that a part q of them, from 0 to 1, did not exceed.
type Histogram = stats.Histogram

// Caches returns the names of the caches that this process has made, sorted.
func (n *Node) Caches() []string {
	var names []string
	for _, ns := range n.store.Namespaces.All() {
		if ns.Registration.Load() != nil {
			names = append(names, ns.Name)
		}
	}
	slices.Sort(names)
	return names
}

// CacheStats is [Cache.Stats] by name. ok is false if this process has made no such cache.
func (n *Node) CacheStats(name string) (s CacheStats, ok bool) {
	ns := n.store.LookupNamespace([]byte(name))
	if ns == nil || ns.Registration.Load() == nil {
		return CacheStats{}, false
	}
	return n.cacheStats(ns), true
}

// cacheStats returns what was counted, as callers know it.
func (n *Node) cacheStats(ns *store.Namespace) CacheStats {
	c, t, held := &ns.Count, ns.Timings.Load(), n.store.StatsOf(ns)
	near, own := c.NearHits.Sum(), c.OwnHits.Sum()
	s := CacheStats{
		Gets:           near + own + c.Gets.Load(),
		Misses:         t.Misses(),
		Hits:           own + c.Hits.Load(),
		NearHits:       near,
		PeerLoads:      c.PeerLoads.Load(),
		PeerErrors:     c.PeerErrors.Load(),
		Loads:          c.Loads.Load(),
		LoadsInFlight:  c.Loading.Load(),
		Coalesced:      c.Coalesced.Load(),
		LoadsOK:        c.LoadsOK.Load(),
		LoadsAbsent:    c.LoadsAbsent.Load(),
		LoadErrors:     c.LoadErrors.Load(),
		DecodeErrors:   c.DecodeErrors.Load(),
		LoadsTooLarge:  c.LoadsTooLarge.Load(),
		LoadsQueued:    c.LoadsQueued.Load(),
		LoadsWaiting:   c.LoadsWaiting.Load(),
		ServerRequests: c.ServerRequests.Load(),
		Sets:           ns.Sets(),
		Deletes:        ns.Deletes(),
		Evictions:      int64(held.Evictions),
		Expirations:    int64(held.Expirations),
		Entries:        held.Entries,
		Bytes:          held.Bytes,
		LoadTime:       stats.Read(&t.Loads),
		AgeAtHit:       stats.Read(&t.AgeAtHit),
		AgeAtEviction:  stats.Read(&t.AgeAtEviction),
	}
	if f := ns.Registration.Load(); f != nil { // the cache is not closed
		s.NearEntries, s.NearBytes = f.NearStats()
	}
	for _, r := range ns.Requests() {
		s.Requests = append(s.Requests, RequestStats(r))
	}
	return s
}

// SeedStats says how one address of Join or Discover does.
type SeedStats struct {
	Addr        string    // as it was given
	LastContact time.Time // when a member last answered there, or was known to live there; zero: never
	Err         error     // why the last attempt failed; nil: it did not
}

// UnmarshalJSON reads what [encoding/json] made. An error comes back as its text.
func (s *SeedStats) UnmarshalJSON(data []byte) error {
	type plain SeedStats
	return protocol.UnmarshalTextErrors(data, (*plain)(s), &s.Err)
}
