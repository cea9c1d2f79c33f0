package membership

import (
	"context"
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

// Limits distributes the size limits of caches across the cluster. A node on
// which the application created a cache uses the limit configured there, and
// broadcasts that limit. Other members may store entries of the cache without
// having created it. They use the largest limit that they have received.
type Limits struct {
	local     *local.Member
	store     *store.Store
	broadcast *peer.Broadcast

	// mu guards the fields below. It is acquired before the limits lock of
	// bytestore.Store.
	mu     sync.Mutex
	own    map[string]int64                  // limits of local caches, by name
	remote map[uint32]map[uint64]remoteLimit // by namespace ID and peer incarnation
}

// A remoteLimit is a cache size limit received from a peer, with its arrival
// time.
type remoteLimit struct {
	bytes int64
	at    time.Duration
}

// NewLimits returns an empty Limits for member.
func NewLimits(member *local.Member) *Limits {
	return &Limits{
		local: member, own: make(map[string]int64), remote: make(map[uint32]map[uint64]remoteLimit),
	}
}

// Connect sets the store that the limits apply to and the pool used to
// broadcast them. It must be called before any other method except HasRemote.
func (l *Limits) Connect(st *store.Store, peers *peer.Pool) {
	l.store, l.broadcast = st, peers.NewBroadcast(protocol.OpLimits, l.encode, nil)
}

// SetLocal sets the size limit of a cache created on this node and broadcasts
// it. A limit of 0 means unlimited.
func (l *Limits) SetLocal(ns *store.Namespace, bytes int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.store.SetLimit(ns, bytes)
	delete(l.remote, ns.ID)
	if bytes == 0 {
		return
	}
	l.own[ns.Name] = bytes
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
func (l *Limits) setRemote(from uint64, ns *store.Namespace, bytes int64) {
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
	limits[from] = remoteLimit{bytes, now}
	greatest := int64(0)
	for member, t := range limits {
		if now-t.at > limitTTL {
			delete(limits, member)
			continue
		}
		greatest = max(greatest, t.bytes)
	}
	if l.store.Limit(ns) != greatest {
		l.store.SetLimit(ns, greatest)
	}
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

// encode returns the broadcast body that lists the local limits, or nil if
// there are none.
func (l *Limits) encode() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.own) == 0 {
		return nil
	}
	return protocol.EncodeLimits(l.own)
}

// Serve handles an OpLimits request, which lists the limits of a peer's caches.
func (l *Limits) Serve(from mux.Identity, req mux.Request) mux.Reply {
	limits, err := protocol.ReadLimits(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for name, bytes := range limits {
		if ns, err := l.store.Namespace(name); err == nil {
			l.setRemote(from.Incarnation, ns, bytes)
		}
	}
	return mux.Reply{}
}

// Run broadcasts the local limits until ctx is done.
func (l *Limits) Run(ctx context.Context) { l.broadcast.Run(ctx) }
