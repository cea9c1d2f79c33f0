package membership

import (
	"cmp"
	"context"
	"maps"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// limitTTL is how long a cache size limit from a peer remains valid unless the
// peer broadcasts it again. An expired limit stays in effect until another
// limit is received.
const limitTTL = 3*peer.BroadcastInterval + 10*time.Second

// Limits distributes the size limits and reserves of caches across the cluster. A
// node on which the application created a cache uses the limit configured there,
// and broadcasts that limit. Other members may store entries of the cache without
// having created it. They use the largest limit that they have received.
//
// Members relay the reserves that they have received, once. A client may notice a new
// member only after that member has copied the entries and begun to evict them.
type Limits struct {
	local     *local.Member
	store     *store.Store
	broadcast *peer.Broadcast

	// mu guards the fields below. It is acquired before the limits lock of
	// bytestore.Store.
	mu     sync.Mutex
	own    map[string]protocol.CacheLimits   // limits of local caches, by name
	remote map[uint32]map[uint64]remoteLimit // by namespace ID and peer incarnation
}

// A remoteLimit is a cache size limit received from a peer, with its arrival
// time.
type remoteLimit struct {
	protocol.CacheLimits
	cache string
	at    time.Duration
}

// NewLimits returns an empty Limits that applies the limits to st and broadcasts
// them through peers.
func NewLimits(member *local.Member, st *store.Store, peers *peer.Pool) *Limits {
	l := &Limits{
		local:  member,
		store:  st,
		own:    make(map[string]protocol.CacheLimits),
		remote: make(map[uint32]map[uint64]remoteLimit),
	}
	l.broadcast = peers.NewBroadcast(protocol.OpLimits, l.encode, nil)
	return l
}

// SetLocal sets the size limit of a cache created on this node and broadcasts
// it.
func (l *Limits) SetLocal(ns *store.Namespace, limit protocol.CacheLimits) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.store.SetLimits(ns, limit)
	delete(l.remote, ns.ID)
	if limit == (protocol.CacheLimits{}) {
		return
	}
	l.own[ns.Name] = limit
	l.broadcast.Changed()
}

// RemoveLocal stops broadcasting the limit of a local cache. The limit stays in
// effect until a peer sends another one.
func (l *Limits) RemoveLocal(ns *store.Namespace) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.own, ns.Name)
}

// setRemote records a peer's size limit for ns and applies the largest
// unexpired limit. The from argument is the peer's incarnation.
func (l *Limits) setRemote(from uint64, ns *store.Namespace, limit protocol.CacheLimits) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ns.Registration.Load() != nil {
		// The cache was created on this node, so the local limit takes
		// precedence over the peer's. SetLocal has already set that limit or is
		// about to.
		return
	}
	now := l.local.Clock.Elapsed()
	limits := l.remote[ns.ID]
	if limits == nil {
		limits = make(map[uint64]remoteLimit)
		l.remote[ns.ID] = limits
	}
	if !limit.Relayed && limit.MinBytes != limits[from].MinBytes {
		l.broadcast.Changed()
	}
	limits[from] = remoteLimit{limit, ns.Name, now}
	l.store.SetLimits(ns, cmp.Or(greatest(limits, false, now), greatest(limits, true, now)))
}

// greatest returns the largest of either the relayed or the direct limits. It deletes the
// expired limits.
func greatest(limits map[uint64]remoteLimit, relayed bool, now time.Duration) (g protocol.CacheLimits) {
	for member, t := range limits {
		if now-t.at > limitTTL {
			delete(limits, member)
		} else if t.Relayed == relayed {
			g.MinBytes = max(g.MinBytes, t.MinBytes)
			g.MaxBytes = max(g.MaxBytes, t.MaxBytes)
		}
	}
	return g
}

// HasRemote reports whether a peer has sent a limit for ns within limitTTL. If
// not, it discards the expired limits.
func (l *Limits) HasRemote(ns *store.Namespace) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.local.Clock.Elapsed()
	for _, t := range l.remote[ns.ID] {
		if now-t.at <= limitTTL {
			return true
		}
	}
	delete(l.remote, ns.ID)
	return false
}

// encode returns the broadcast body that lists the local limits and the relayed
// reserves, or nil if there are none.
func (l *Limits) encode() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := maps.Clone(l.own)
	now := l.local.Clock.Elapsed()
	for _, limits := range l.remote {
		for _, t := range limits {
			if !t.Relayed && now-t.at <= limitTTL && t.MinBytes > all[t.cache].MinBytes {
				t.Relayed = true
				all[t.cache] = t.CacheLimits
			}
		}
	}
	if len(all) == 0 {
		return nil
	}
	return protocol.EncodeLimits(all)
}

// Serve handles an OpLimits request, which lists the limits of a peer's caches.
func (l *Limits) Serve(from mux.Identity, req mux.Request) mux.Reply {
	limits, err := protocol.ReadLimits(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for name, limit := range limits {
		if ns, err := l.store.Namespace(name); err == nil {
			l.setRemote(from.Incarnation, ns, limit)
		}
	}
	return mux.Reply{}
}

// Run broadcasts the local limits until ctx is done.
func (l *Limits) Run(ctx context.Context) { l.broadcast.Run(ctx) }
