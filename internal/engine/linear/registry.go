package linear

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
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
// detect mismatches. A cache must be linearizable on all nodes or on none.
type registry struct {
	mu    sync.Mutex
	lists map[uint64]cacheList // cache lists by peer incarnation; guarded by mu
	// mismatches maps each local linearizable cache to a peer on which it is
	// not linearizable. It is guarded by mu.
	mismatches map[string]ring.Member
	warned     clock.Throttle
}

// A cacheList is the latest list of linearizable caches received from a peer.
type cacheList struct {
	names    []string
	received time.Duration
}

// encodeCacheList returns a request body that lists this node's linearizable
// caches.
func (s *Engine) encodeCacheList() []byte {
	var list []string
	for _, ns := range s.Store.Namespaces.All() {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			list = append(list, ns.Name)
		}
	}
	return protocol.EncodeNames(list)
}

// serveCacheList records a peer's list of linearizable caches. The reply names
// any caches on that list that this node has opened as Available.
func (s *Engine) serveCacheList(from mux.Identity, req mux.Request) mux.Reply {
	list, err := protocol.ReadNames(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	s.registry.lists[from.Incarnation] = cacheList{list, s.Local.Clock.Elapsed()}
	s.updateStoreLocked()
	var other []string
	for _, name := range list {
		if ns := s.Store.LookupNamespace([]byte(name)); ns != nil {
			if f := ns.Registration.Load(); f != nil && !f.Linear {
				other = append(other, name)
			}
		}
	}
	return mux.Reply{Body: protocol.EncodeNames(other)}
}

// updateStoreLocked passes the names of the peers' linearizable caches to the
// store, which then rejects requests that treat them as Available.
// s.registry.mu must be held.
func (s *Engine) updateStoreLocked() {
	linear := make(map[string]time.Duration)
	for id, t := range s.registry.lists {
		if s.Local.Clock.Elapsed()-t.received > cacheListTTL {
			delete(s.registry.lists, id)
			continue
		}
		for _, name := range t.names {
			linear[name] = max(linear[name], t.received+cacheListTTL)
		}
	}
	s.Store.PeerLinearCaches.Store(&linear)
}

// recordMismatches handles a peer's reply to the cache list broadcast. The
// reply names the caches that are linearizable on this node but not on the
// peer.
func (s *Engine) recordMismatches(m ring.Member, reply mux.Reply) {
	list, err := protocol.ReadNames(reply.Body)
	if err != nil || reply.Code != protocol.ReplyOK || len(list) == 0 {
		return
	}
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	for _, name := range list {
		s.registry.mismatches[name] = m
	}
	if s.registry.warned.Allow(s.Local.Clock, warnInterval) {
		s.Local.Warn("consistency mismatch: cache is Linearizable locally but not on peer; data is not shared",
			"cache", list[0], "peer", m.String())
	}
}

// Register checks that the other nodes use a newly opened cache with the same
// consistency level, and returns an error if a peer does not. If the cache is
// linearizable, Register also broadcasts its name to the peers.
func (s *Engine) Register(ns *store.Namespace) error {
	if ns.Registration.Load().Linear {
		s.start()
		s.registry.mu.Lock()
		delete(s.registry.mismatches, ns.Name)
		s.registry.mu.Unlock()
		ctx, cancel := context.WithTimeout(s.Local.Ctx, consistencyCheckTimeout)
		defer cancel()
		s.broadcast.Send(ctx)
		s.broadcast.Changed()
		s.registry.mu.Lock()
		defer s.registry.mu.Unlock()
		if m, ok := s.registry.mismatches[ns.Name]; ok {
			return fmt.Errorf("consistency mismatch: cache is not Linearizable on %s", m)
		}
		return nil
	}
	s.registry.mu.Lock()
	defer s.registry.mu.Unlock()
	for id, t := range s.registry.lists {
		m, ok := s.Local.View.Load().Find(id)
		switch {
		case !ok || s.Local.Clock.Elapsed()-t.received > cacheListTTL:
			delete(s.registry.lists, id)
		case slices.Contains(t.names, ns.Name):
			return fmt.Errorf("consistency mismatch: cache is Linearizable on %s", m.Member)
		}
	}
	return nil
}

// Unregister must be called after a local cache is closed. It triggers a
// broadcast of the updated cache list.
func (s *Engine) Unregister() { s.broadcast.Changed() }
