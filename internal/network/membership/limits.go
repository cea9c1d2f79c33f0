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

// stale is when a limit that is not told again counts no more, unless none else is told.
const limitTTL = 3*peer.BroadcastInterval + 10*time.Second

// Limits are the bounds of caches. A node that made a cache goes by its own. It tells all
// others, which hold parts of the cache as well: one that did not make the cache goes by the
// greatest bound that it is told.
type Limits struct {
	local     *local.Member
	store     *store.Store
	broadcast *peer.Broadcast

	mu     sync.Mutex                        // the bytestore.Store's lock of limits is taken after it
	own    map[string]int64                  // guarded by mu; of caches of this process
	remote map[uint32]map[uint64]remoteLimit // guarded by mu; by space and incarnation
}

// A foreignLimit is what another member said.
type remoteLimit struct {
	bytes int64
	at    time.Duration
}

// NewLimits returns the limits of a member, which knows none yet.
func NewLimits(member *local.Member) *Limits {
	return &Limits{
		local: member, own: make(map[string]int64), remote: make(map[uint32]map[uint64]remoteLimit),
	}
}

// Connect gives the limits what they hold for, and the way to others. It comes before all
// else but Holds.
func (l *Limits) Connect(st *store.Store, peers *peer.Pool) {
	l.store, l.broadcast = st, peers.NewBroadcast(protocol.OpLimits, l.encode, nil)
}

// Own sets the bound of a cache of this process. 0: it has none.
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

// Disown forgets the bound that a cache of this process had. It holds until others tell one.
func (l *Limits) RemoveLocal(ns *store.Namespace) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.own, ns.Name)
}

// take notes the bound that a member told of a cache.
func (l *Limits) setRemote(from uint64, ns *store.Namespace, bytes int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ns.Registration.Load() != nil {
		return // NewLimits came first, or waits for the lock and has the last word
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

// Holds reports whether a member told a bound of a space lately. If not, what was
// told is forgotten.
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

// list returns the request that tells the bounds of this process. Nil: it has
// none.
func (l *Limits) encode() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.own) == 0 {
		return nil
	}
	return protocol.EncodeLimits(l.own)
}

// Serve takes the bounds of a peer's caches.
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

// Run tells the others until ctx ends.
func (l *Limits) Run(ctx context.Context) { l.broadcast.Run(ctx) }
