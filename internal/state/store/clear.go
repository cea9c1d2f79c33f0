package store

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// A Clear leaves a clear watermark for its cache in every shard. The shard
// rejects entries of that cache at or below the watermark, and the shard's
// owners compare their watermarks to detect a missed Clear.
//
// A program may create, clear and abandon any number of caches, so the oldest
// watermarks of abandoned caches are dropped when there are too many. A cache
// is abandoned if it is empty and not open in this process. Owners may disagree
// on which caches are abandoned, so each shard also has a clear horizon, which
// is replicated like a watermark. Watermarks at or below the horizon may have
// been dropped and are excluded from the digest.

// HorizonName is a reserved key in a map from cache names to clear watermarks.
// Its value is the shard's clear horizon, the version up to which old clear
// watermarks may have been dropped. HorizonName is not a valid cache name.
const HorizonName = ""

// A shardVersions maps each shard to a version. Most shards share their version
// with many others, because a Clear produces only one version per primary. Each
// distinct version is therefore stored once, with a bitmap of its shards. The
// zero value maps every shard to the zero version.
type shardVersions struct {
	mu     sync.RWMutex // mu may be acquired while a bytestore lock is held.
	groups []*shardGroup
}

// A shardGroup is a set of shards that have the same version.
type shardGroup struct {
	version version.Version
	shards  protocol.ShardSet
	count   int // number of shards in the set
}

// shardGroupBytes is the memory used by a shardGroup, including allocator
// rounding and the pointer to the group.
const shardGroupBytes = int64(unsafe.Sizeof(shardGroup{})) + 64

func (sv *shardVersions) get(shard int) version.Version {
	sv.mu.RLock()
	defer sv.mu.RUnlock()
	return sv.getLocked(shard)
}

func (sv *shardVersions) getLocked(shard int) version.Version {
	for _, g := range sv.groups {
		if g.shards.Has(shard) {
			return g.version
		}
	}
	return version.Version{}
}

// set sets the version of a shard and returns the change in bytes used.
func (sv *shardVersions) set(shard int, v version.Version) (grown int64) {
	sv.mu.Lock()
	defer sv.mu.Unlock()
	before := len(sv.groups)
	sv.groups = slices.DeleteFunc(sv.groups, func(g *shardGroup) bool {
		if g.shards.Has(shard) {
			g.shards.Remove(shard)
			g.count--
		}
		return g.count == 0
	})
	if !v.IsZero() {
		i := slices.IndexFunc(sv.groups, func(g *shardGroup) bool { return g.version == v })
		if i < 0 {
			i = len(sv.groups)
			sv.groups = append(sv.groups, &shardGroup{version: v})
		}
		sv.groups[i].shards.Add(shard)
		sv.groups[i].count++
	}
	return int64(len(sv.groups)-before) * shardGroupBytes
}

// latest returns the highest version of all shards.
func (sv *shardVersions) latest() (v version.Version) {
	sv.mu.RLock()
	defer sv.mu.RUnlock()
	for _, g := range sv.groups {
		v = version.Later(v, g.version)
	}
	return v
}

// A clearTable holds the watermarks that Clear calls have left in a Store. It
// also holds each shard's clear horizon, the version up to which old watermarks
// may have been dropped.
type clearTable struct {
	mu sync.Mutex // serializes updates
	// byCache is a copy-on-write map keyed by namespace ID.
	byCache atomic.Pointer[map[uint32]*clearedCache]
	horizon shardVersions
}

// A clearedCache is a cache that has a clear watermark in at least one shard.
type clearedCache struct {
	ns         *Namespace
	watermarks shardVersions
}

func (c *clearTable) caches() map[uint32]*clearedCache {
	if m := c.byCache.Load(); m != nil {
		return *m
	}
	return nil
}

func (c *clearTable) watermark(nsID uint32, shard int) version.Version {
	if cache := c.caches()[nsID]; cache != nil {
		return cache.watermarks.get(shard)
	}
	return version.Version{}
}

// setLocked sets a cache's clear watermark in a shard, or removes the watermark
// if v is zero. It returns the change in memory use, which the caller must pass
// to Namespaces.addOverhead.
func (c *clearTable) setLocked(ns *Namespace, shard int, v version.Version) (cost int64) {
	cache, known := c.caches()[ns.ID]
	if !known {
		cache = &clearedCache{ns: ns}
	}
	cost = cache.watermarks.set(shard, v)
	if needed := !v.IsZero() || !cache.watermarks.latest().IsZero(); needed != known {
		caches := make(map[uint32]*clearedCache)
		maps.Copy(caches, c.caches())
		caches[ns.ID] = cache
		if !needed {
			delete(caches, ns.ID)
		}
		c.byCache.Store(&caches)
	}
	return ns.record(cost)
}

func (s *Store) keyClearWatermark(k *bytestore.Key) version.Version {
	return s.clears.watermark(k.Namespace, int(k.Shard))
}

// ClearWatermark returns the clear watermark of a cache in a shard, or the zero
// version if there is none.
func (s *Store) ClearWatermark(ns *Namespace, shard int) version.Version {
	return s.clears.watermark(ns.ID, shard)
}

// Clear removes a cache's entries at or below watermark from a shard, and
// rejects such entries from then on. It reports whether the shard's clear
// watermark was raised.
func (s *Store) Clear(ns *Namespace, shard int, watermark version.Version) (isNew bool) {
	isDroppable := watermark.Compare(s.clears.horizon.get(shard)) <= 0 && s.isAbandoned(ns)
	if watermark.IsZero() || isDroppable {
		return false
	}
	var cost int64
	s.clears.mu.Lock()
	isNew = watermark.Compare(s.ClearWatermark(ns, shard)) > 0
	if isNew {
		cost = s.clears.setLocked(ns, shard, watermark)
	}
	s.clears.mu.Unlock()
	s.Namespaces.addOverhead(cost)
	s.Namespaces.retain(ns)
	s.clock.ObserveTimestamp(watermark.Time)

	// Remove the entries even if the watermark is not new. A concurrent call
	// may have raised the watermark but not yet finished removing the entries.
	s.Entries.RemoveIf(uint16(shard), func(e bytestore.Entry) bool {
		return e.Namespace == ns.ID && OrderOf(e.Version).CoveredBy(watermark)
	})
	return isNew
}

func (s *Store) isAbandoned(ns *Namespace) bool {
	return ns.Registration.Load() == nil && s.Entries.NamespaceStats(ns.ID).Entries == 0
}

// ClearedSince reports whether key is covered by a Clear whose watermark is
// newer than the given version. It ignores a watermark that is further in the
// future than the maximum clock offset.
func (s *Store) ClearedSince(ns *Namespace, key string, since version.Version) bool {
	watermark := s.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key))
	return watermark.Compare(since) > 0 && s.clock.Accepts(watermark.Time)
}

// IsCleared reports whether an entry of a shard with order o is at or below the
// watermark of a Clear. It ignores a watermark that is further in the future
// than the maximum clock offset.
func (s *Store) IsCleared(ns *Namespace, shard int, o version.Order) bool {
	return s.isBelow(s.ClearWatermark(ns, shard), o)
}

// isCleared is like IsCleared, for the entry of k.
func (s *Store) isCleared(k *bytestore.Key, o version.Order) bool {
	return s.isBelow(s.keyClearWatermark(k), o)
}

func (s *Store) isBelow(watermark version.Version, o version.Order) bool {
	return o.CoveredBy(watermark) && s.clock.Accepts(watermark.Time)
}

// ClearDigest returns a hash of the watermarks that Clear calls have left in a
// shard. The hash covers the shard's clear horizon, which is the version up to
// which old watermarks may have been dropped, and all watermarks above the
// horizon.
func (s *Store) ClearDigest(shard int) (digest uint64) {
	hash := func(keyspace uint64, v version.Version) uint64 {
		return ring.Mix(keyspace ^ ring.Mix(v.Time^ring.Mix(v.Incarnation)))
	}
	horizon := s.clears.horizon.get(shard)
	if !horizon.IsZero() {
		digest = hash(0, horizon)
	}
	for _, cache := range s.clears.caches() {
		if v := cache.watermarks.get(shard); v.Compare(horizon) > 0 {
			digest += hash(cache.ns.Keyspace, v)
		}
	}
	return digest
}

// ClearsByName returns the watermark of each cache's last Clear in a shard,
// keyed by cache name. The map also holds the shard's clear horizon; see
// [HorizonName].
func (s *Store) ClearsByName(shard int) (named map[string]version.Version) {
	add := func(name string, v version.Version) {
		if v.IsZero() {
			return
		}
		if named == nil {
			named = make(map[string]version.Version)
		}
		named[name] = v
	}
	for _, cache := range s.clears.caches() {
		add(cache.ns.Name, cache.watermarks.get(shard))
	}
	add(HorizonName, s.clears.horizon.get(shard))
	return named
}

// RaiseClearHorizon advances a shard's clear horizon, the version up to which
// the watermarks of old Clear calls may have been dropped. It reports whether
// the horizon changed.
func (s *Store) RaiseClearHorizon(shard int, horizon version.Version) (raised bool) {
	var cost int64
	s.clears.mu.Lock()
	raised = horizon.Compare(s.clears.horizon.get(shard)) > 0
	if raised {
		cost = s.clears.horizon.set(shard, horizon)
	}
	s.clears.mu.Unlock()
	s.Namespaces.addOverhead(cost)
	return raised
}

// dropClears removes all state that Clear calls have left in a shard: the
// watermarks and the clear horizon.
func (s *Store) dropClears(shard int) {
	s.clears.mu.Lock()
	cost := s.clears.horizon.set(shard, version.Version{})
	for _, cache := range s.clears.caches() {
		cost += s.clears.setLocked(cache.ns, shard, version.Version{})
	}
	s.clears.mu.Unlock()
	s.Namespaces.addOverhead(cost)
}

// maxAbandoned limits the number of abandoned caches (empty and not open in
// this process) whose clear watermarks are kept. At this limit,
// DropExcessClears drops the watermarks of the older half of those caches.
const maxAbandoned = 512

// DropExcessClears drops the clear watermarks of the oldest abandoned caches if
// there are too many such caches. A cache is abandoned if it is empty and not
// open in this process. Once a watermark is dropped, the cleared entries can be
// resurrected by an older snapshot or by a member that missed the Clear. Other
// caches are not affected.
func (s *Store) DropExcessClears() {
	limit := min(maxAbandoned, s.Namespaces.maxRemote()/2)
	if len(s.clears.caches()) < limit {
		return
	}
	var abandoned []*clearedCache
	for _, cache := range s.clears.caches() {
		if s.isAbandoned(cache.ns) && s.clock.Accepts(cache.watermarks.latest().Time) {
			abandoned = append(abandoned, cache)
		}
	}
	if len(abandoned) < limit {
		return
	}
	slices.SortFunc(abandoned, func(a, b *clearedCache) int {
		return a.watermarks.latest().Compare(b.watermarks.latest())
	})
	abandoned = abandoned[:len(abandoned)/2+1]
	horizon := abandoned[len(abandoned)-1].watermarks.latest()
	for shard := range ring.Shards {
		var cost int64
		raise := false
		s.clears.mu.Lock()
		for _, cache := range abandoned {
			if v := cache.watermarks.get(shard); !v.IsZero() && v.Compare(horizon) <= 0 {
				cost += s.clears.setLocked(cache.ns, shard, version.Version{})
				raise = true
			}
		}
		s.clears.mu.Unlock()
		s.Namespaces.addOverhead(cost)
		if raise && s.RaiseClearHorizon(shard, horizon) {
			// Trigger anti-entropy, which spreads the new horizon to the other
			// owners.
			s.Vectors.Touch(shard)
		}
	}
	s.Namespaces.Sweep()
}
