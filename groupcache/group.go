package groupcache

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

	"github.com/peercache/peercache"
)

// A Group is a cache namespace together with the [Getter] that loads its keys.
// It is safe for concurrent use.
type Group struct {
	// Stats holds counters since the group was created:
	//
	//   - Gets counts calls to Get, including calls on behalf of old processes.
	//   - CacheHits counts Gets served from this process's memory.
	//   - Loads counts Gets that were not cache hits.
	//   - LoadsDeduped counts successful peer requests and getter calls.
	//   - PeerLoads counts Gets served by another process.
	//   - PeerErrors counts failed peer requests. It may lag by up to a second.
	//   - LocalLoads and LocalLoadErrs count successful and failed getter calls
	//     in this process, regardless of which process requested the key.
	//   - ServerRequests counts requests from peers. Requests over upgraded
	//     connections are not included in Gets and may lag by up to a second.
	Stats Stats

	r          *registry
	name       string
	cacheBytes int64
	getter     Getter
	opts       GroupOptions

	binding    atomic.Pointer[binding] // nil until bound to a node
	localLoads singleflight.Group      // loads that bypass the cluster

	legacyMu sync.Mutex
	// legacyInFlight counts, for each key, the outgoing [ProtoGetter] requests
	// in flight. It is guarded by legacyMu.
	legacyInFlight map[string]int

	pickerMu sync.Mutex
	picker   PeerPicker // guarded by pickerMu; nil until one is registered
}

// Name returns the name of the group.
func (g *Group) Name() string { return g.name }

// Get stores the value for key in dest. If the cluster has no cached value, Get
// loads it with the group's getter. Errors from the getter are returned
// unwrapped.
//
// Concurrent callers share one load, which continues as long as any of them is
// waiting. Canceling ctx affects only this call.
func (g *Group) Get(ctx context.Context, key string, dest Sink) error {
	g.Stats.Gets.Add(1)
	if dest == nil {
		return errors.New("groupcache: nil dest Sink")
	}
	if ctx == nil {
		ctx = context.Background() // golang/groupcache also accepts a nil context
	}
	value, err := g.get(ctx, key)
	if err != nil {
		return err
	}
	return dest.SetString(value)
}

// get reads key through the group's current binding, and retries if the group
// moves to another node during the call.
func (g *Group) get(ctx context.Context, key string) (string, error) {
	for {
		b := g.binding.Load()
		if b == nil {
			b = g.r.bind(g)
		}
		value, err := b.get(ctx, key)
		// Retry if the node was closed because the group moved to another node.
		if errors.Is(err, peercache.ErrClosed) && g.binding.Load() != b {
			continue
		}
		return value, err
	}
}

// get reads key from the binding's node and updates the group's Stats.
func (b *binding) get(ctx context.Context, key string) (string, error) {
	if b.err != nil {
		return "", b.err
	}
	if err := b.backend.awaitDiscovery(ctx); err != nil {
		return "", err
	}
	stats := &b.group.Stats
	value, from, err := b.getWithSource(b.markLocalCall(ctx), key)
	switch {
	case err == nil && (from == peercache.SourceNear || from == peercache.SourceStore):
		stats.CacheHits.Add(1)
		return value, nil
	case err == nil:
		stats.Loads.Add(1)
		if from == peercache.SourcePeer {
			stats.PeerLoads.Add(1)
			stats.LoadsDeduped.Add(1)
		}
		b.updateStats()
		return value, nil
	}
	stats.Loads.Add(1)
	b.updateStats()
	return b.handleGetError(ctx, key, err)
}

// CacheStats returns the size and hit counts of one of the group's caches in
// this process. Bytes includes keys, values and per-entry overhead.
func (g *Group) CacheStats(which CacheType) CacheStats {
	b := g.binding.Load()
	if b == nil || b.cache == nil {
		return CacheStats{}
	}
	b.updateStats()
	s := b.cache.Stats()
	holdsLeases := b.backend.pool != nil && !b.backend.client && !g.opts.DisableNearLeases
	hasHotCache := holdsLeases || g.opts.NearTTL != 0
	switch {
	case which == MainCache && !hasHotCache:
		// The near cache holds only decoded copies of values that are also in
		// the main cache. Count the near cache as part of the main cache.
		return CacheStats{
			Bytes:     s.Bytes + s.NearBytes,
			Items:     s.Entries,
			Gets:      s.Gets,
			Hits:      s.StoreHits + s.NearHits,
			Evictions: s.Evictions,
		}
	case which == MainCache:
		return CacheStats{
			Bytes:     s.Bytes,
			Items:     s.Entries,
			Gets:      s.Gets - s.NearHits,
			Hits:      s.StoreHits,
			Evictions: s.Evictions,
		}
	case which == HotCache && hasHotCache:
		return CacheStats{Bytes: s.NearBytes, Items: s.NearEntries, Gets: s.Gets, Hits: s.NearHits}
	default:
		return CacheStats{}
	}
}

// peers returns the group's PeerPicker, or NoPeers if the program has not
// registered a picker function yet. The registered function is called once, and
// its result is cached.
func (g *Group) peers() PeerPicker {
	g.pickerMu.Lock()
	defer g.pickerMu.Unlock()
	if g.picker == nil {
		g.picker = g.r.pickerFor(g.name)
	}
	if g.picker == nil {
		return NoPeers{}
	}
	return g.picker
}
