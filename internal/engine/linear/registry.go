package linear

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	// cacheListTTL is how long a peer's cache list stays valid without being
	// refreshed.
	cacheListTTL = 3*peer.BroadcastInterval + 10*time.Second
	// consistencyCheckTimeout is how long to wait for peers to report the
	// consistency level of a cache.
	consistencyCheckTimeout = time.Second
	warnInterval            = time.Minute
)

// A registry tracks which caches are linearizable on which peers, in order to
// detect mismatches. A cache must be linearizable on all nodes or on none. An
// Available cache stops serving while a peer lists it as linearizable.
type registry struct {
	// exchanged is closed once this member has exchanged cache lists with the
	// first peers that it found.
	exchanged chan struct{}

	mu       sync.Mutex           // guards the fields below
	claimed  map[string]int64     // this node's own cache list
	limits   map[string]int64     // smallest nonzero MaxBytes of each cache on any member
	sequence uint64               // sequence number of the last list sent
	lists    map[uint64]cacheList // cache lists by peer incarnation
	// mismatches maps each local linearizable cache to a peer on which it is
	// not linearizable.
	mismatches map[string]ring.Member
	warned     clock.Throttle
}

// A cacheList is the latest list of linearizable caches received from a peer.
type cacheList struct {
	protocol.CacheList
	from     ring.Member
	received time.Duration
}

// ExchangeCacheLists waits until this member has found peers, and then exchanges
// cache lists with them. Peers also send their lists to a new member, but the
// member could not tell whether such a list is still to come.
func (s *Engine) ExchangeCacheLists(ctx context.Context) {
	defer close(s.registry.exchanged)
	if s.NodeMeta != nil && s.Local.View.Await(ctx, func(*cluster.View) bool { return s.hasPeers() }) {
		s.sendCacheList()
	}
}

// AwaitCacheLists waits for ExchangeCacheLists, unless this node has no peers.
// It returns an error only if ctx is done first.
func (s *Engine) AwaitCacheLists(ctx context.Context) error {
	select {
	case <-s.registry.exchanged:
		return nil
	default:
	}
	if !s.hasPeers() {
		return nil
	}
	select {
	case <-s.registry.exchanged:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Engine) hasPeers() bool { return len(s.Peers.Members()) > 0 }

// sendCacheList exchanges cache lists with all peers. It ignores peers that do
// not respond within consistencyCheckTimeout.
func (s *Engine) sendCacheList() {
	ctx, cancel := context.WithTimeout(s.Local.Ctx, consistencyCheckTimeout)
	defer cancel()
	s.broadcast.Send(ctx)
}

// encodeCacheList returns a request body that lists this node's linearizable
// caches.
func (s *Engine) encodeCacheList() []byte {
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	return s.ownListLocked().Append(nil)
}

func (s *Engine) ownListLocked() *protocol.CacheList {
	s.registry.sequence++
	return &protocol.CacheList{Sequence: s.registry.sequence, Linear: maps.Clone(s.registry.claimed)}
}

// serveCacheList records a peer's list of linearizable caches, and replies with
// this node's list.
func (s *Engine) serveCacheList(from mux.Identity, req mux.Request) mux.Reply {
	list, err := protocol.ReadCacheList(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	stopped := s.recordList(ring.Member{Incarnation: from.Incarnation, Name: from.Name, Addr: from.Addr}, list)
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	reply := s.ownListLocked()
	reply.Conflicts = stopped
	return mux.Reply{Body: reply.Append(nil)}
}

// handleListReply handles a peer's reply to this node's cache list.
func (s *Engine) handleListReply(m ring.Member, reply mux.Reply) {
	list, err := protocol.ReadCacheList(reply.Body)
	if err != nil || reply.Code != protocol.ReplyOK {
		return
	}
	s.recordList(m, list)
	s.registry.mu.Lock()
	for _, name := range list.Conflicts {
		s.registry.mismatches[name] = m
	}
	warn := len(list.Conflicts) > 0 && s.registry.warned.Allow(s.Local.Clock, warnInterval)
	s.registry.mu.Unlock()
	if warn {
		s.Local.Warn("consistency mismatch: cache is Linearizable locally but not on peer; data is not shared",
			"cache", list.Conflicts[0], "peer", m.String())
	}
}

// recordList stores a peer's cache list, unless a newer list has arrived. It
// stops the local Available caches that are on the list, and returns the names
// of the caches that it has newly stopped.
func (s *Engine) recordList(from ring.Member, list protocol.CacheList) (stopped []string) {
	s.registry.mu.Lock()
	if old := s.registry.lists[from.Incarnation]; list.Sequence > old.Sequence {
		s.registry.lists[from.Incarnation] = cacheList{list, from, s.Local.Clock.Elapsed()}
		s.updateStoreLocked()
		for name := range list.Linear {
			if ns := s.Store.LookupNamespace([]byte(name)); ns != nil {
				if f := ns.Registration.Load(); f != nil && !f.Linear && !f.Mismatched.Swap(true) {
					f.Near.Clear()
					stopped = append(stopped, name)
				}
			}
		}
	}
	s.registry.mu.Unlock()
	for _, name := range stopped {
		s.Local.Warn("consistency mismatch: cache is Linearizable on peer; the local Available cache has stopped",
			"cache", name, "peer", from.String())
	}
	return stopped
}

// updateStoreLocked removes the expired lists and passes the names of the peers'
// linearizable caches to the store, which then rejects requests that treat them
// as Available. It also recomputes the limits. s.registry.mu must be held.
//
// A list expires only if its sender has left the view while other peers remain.
// A member that is alone may be partitioned from the peers that use the cache.
func (s *Engine) updateStoreLocked() {
	linear := make(map[string]time.Duration)
	limits := maps.Clone(s.registry.claimed)
	for id, t := range s.registry.lists {
		_, isMember := s.Local.View.Load().Find(id)
		if s.Local.Clock.Elapsed()-t.received > cacheListTTL && !isMember && s.hasPeers() {
			delete(s.registry.lists, id)
			continue
		}
		for name, limit := range t.Linear {
			if isMember && limit != 0 {
				limits[name] = min(cmp.Or(limits[name], limit), limit)
			}
			linear[name] = max(linear[name], t.received+cacheListTTL)
		}
	}
	s.Store.PeerLinearCaches.Store(&linear)
	s.registry.limits = limits
}

// limitOf returns the smallest MaxBytes with which a member has created a cache. If there
// is none, it returns the limit of a client, or 0.
func (s *Engine) limitOf(cache string) int64 {
	s.registry.mu.Lock()
	limit := s.registry.limits[cache]
	s.registry.mu.Unlock()
	if ns := s.Store.LookupNamespace([]byte(cache)); limit == 0 && ns != nil {
		return s.Store.Limit(ns)
	}
	return limit
}

// checkListsLocked returns an error if a peer lists the cache as linearizable.
// s.registry.mu must be held.
func (s *Engine) checkListsLocked(cache string) error {
	for _, t := range s.registry.lists {
		if _, ok := t.Linear[cache]; ok {
			return fmt.Errorf("consistency mismatch: cache is Linearizable on %s", t.from)
		}
	}
	return nil
}

// CheckMismatch returns an error if the Available cache of ns has stopped
// because it is linearizable on a peer. The cache resumes once no peer lists it
// anymore.
func (s *Engine) CheckMismatch(ns *store.Namespace) error {
	f := ns.Registration.Load()
	if f == nil || !f.Mismatched.Load() {
		return nil
	}
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	s.updateStoreLocked()
	err := s.checkListsLocked(ns.Name)
	f.Mismatched.Store(err != nil)
	return err
}

// Register checks that the other nodes use a newly opened cache with the same
// consistency level, and returns an error if a peer does not. If the cache is
// linearizable, Register also broadcasts its name to the peers.
func (s *Engine) Register(ns *store.Namespace) error {
	if err := s.AwaitCacheLists(s.Local.Ctx); err != nil {
		return protocol.ErrClosed
	}
	if ns.Registration.Load().Linear {
		return s.claim(ns.Name, s.Store.Limit(ns))
	}
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	// Former members must not prevent a migration to Available.
	for id, t := range s.registry.lists {
		if _, isMember := s.Local.View.Load().Find(id); !isMember {
			delete(t.Linear, ns.Name)
		}
	}
	s.updateStoreLocked()
	return s.checkListsLocked(ns.Name)
}

// claim adds a cache to this node's list and sends the list to the peers. It
// queries the peers first, because the list would stop their Available caches of
// that name even if claim then fails.
func (s *Engine) claim(cache string, maxBytes int64) error {
	const mismatch = "consistency mismatch: cache is not Linearizable on %s"
	s.start()
	if m, ok := s.queryPeers(s.Local.Ctx, cache)[protocol.Available]; ok {
		return fmt.Errorf(mismatch, m)
	}
	s.registry.mu.Lock()
	s.registry.claimed[cache] = maxBytes
	s.updateStoreLocked()
	delete(s.registry.mismatches, cache)
	s.registry.mu.Unlock()
	s.sendCacheList()
	s.broadcast.Changed()
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	if m, ok := s.registry.mismatches[cache]; ok {
		return fmt.Errorf(mismatch, m)
	}
	return nil
}

// Unregister must be called when a local cache is closed. If the cache is
// linearizable, Unregister sends the updated cache list to the peers and waits
// up to consistencyCheckTimeout for their replies.
func (s *Engine) Unregister(cache string) {
	s.registry.mu.Lock()
	_, claimed := s.registry.claimed[cache]
	delete(s.registry.claimed, cache)
	s.updateStoreLocked()
	s.registry.mu.Unlock()
	if claimed {
		s.sendCacheList()
		s.broadcast.Changed()
	}
}
