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
const stale = 3*peer.NoticeEvery + 10*time.Second

// Limits are the bounds of caches. A node that made a cache goes by its own. It tells all
// others, which hold parts of the cache as well: one that did not make the cache goes by the
// greatest bound that it is told.
type Limits struct {
	local  *local.Member
	store  *store.Store
	notice *peer.Notice

	mu   sync.Mutex                         // the bytestore.Store's lock of limits is taken after it
	mine map[string]int64                   // guarded by mu; of caches of this process
	told map[uint32]map[uint64]foreignLimit // guarded by mu; by space and incarnation
}

// A foreignLimit is what another member said.
type foreignLimit struct {
	bytes int64
	at    time.Duration
}

// NewLimits returns the limits of a member, which knows none yet.
func NewLimits(member *local.Member) *Limits {
	return &Limits{
		local: member, mine: make(map[string]int64), told: make(map[uint32]map[uint64]foreignLimit),
	}
}

// Connect gives the limits what they hold for, and the way to others. It comes before all
// else but Holds.
func (l *Limits) Connect(held *store.Store, peers *peer.Pool) {
	l.store, l.notice = held, peers.NewNotice(protocol.OpLimits, l.list, nil)
}

// Own sets the bound of a cache of this process. 0: it has none.
func (l *Limits) Own(ns *store.Namespace, bytes int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.store.SetLimit(ns, bytes)
	delete(l.told, ns.ID)
	if bytes == 0 {
		return
	}
	l.mine[ns.Name] = bytes
	l.notice.Changed()
}

// Disown forgets the bound that a cache of this process had. It holds until others tell one.
func (l *Limits) Disown(ns *store.Namespace) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.mine, ns.Name)
}

// take notes the bound that a member told of a cache.
func (l *Limits) take(from uint64, ns *store.Namespace, bytes int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ns.Registration.Load() != nil {
		return // NewLimits came first, or waits for the lock and has the last word
	}
	now := l.local.Clock.Elapsed()
	told := l.told[ns.ID]
	if told == nil {
		told = make(map[uint64]foreignLimit)
		l.told[ns.ID] = told
	}
	told[from] = foreignLimit{bytes, now}
	greatest := int64(0)
	for member, t := range told {
		if now-t.at > stale {
			delete(told, member)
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
func (l *Limits) Holds(ns *store.Namespace) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.local.Clock.Elapsed()
	for _, t := range l.told[ns.ID] {
		if now-t.at <= stale {
			return true
		}
	}
	delete(l.told, ns.ID)
	return false
}

// list returns the request that tells the bounds of this process. Nil: it has
// none.
func (l *Limits) list() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.mine) == 0 {
		return nil
	}
	return protocol.EncodeLimits(l.mine)
}

// Serve takes the bounds of a peer's caches.
func (l *Limits) Serve(from mux.Identity, req mux.Request) mux.Reply {
	limits, err := protocol.ReadLimits(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for name, bytes := range limits {
		if ns, err := l.store.Space(name); err == nil {
			l.take(from.Incarnation, ns, bytes)
		}
	}
	return mux.Reply{}
}

// Run tells the others until ctx ends.
func (l *Limits) Run(ctx context.Context) { l.notice.Run(ctx) }
