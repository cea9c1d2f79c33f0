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
	cacheListTTL            = 3*peer.BroadcastInterval + 10*time.Second // when what a member told and does not tell again counts no more
	consistencyCheckTimeout = time.Second                               // that others have to say how they have a cache that is made
	warnInterval            = time.Minute
)

// Names say which caches are linearizable for whom. A cache is that for all members, or for none.
type registry struct {
	mu         sync.Mutex
	lists      map[uint64]cacheList   // guarded by mu; by member
	mismatches map[string]ring.Member // guarded by mu; caches of this process that a member has otherwise
	warned     clock.Throttle
}

// A told is what a member said last.
type cacheList struct {
	names    []string // of caches that are linearizable there
	received time.Duration
}

// list returns the request that tells which caches of this process are linearizable.
func (s *Engine) encodeCacheList() []byte {
	var list []string
	for _, ns := range s.Store.Namespaces.All() {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			list = append(list, ns.Name)
		}
	}
	return protocol.EncodeNames(list)
}

// serveNames notes which caches of another member are linearizable, and answers which of them are not so here.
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

// tellStoreLocked has the store refuse calls that take a linearizable cache for another one.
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

// differs hears which caches are linearizable here and not on another member.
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
		s.Local.Warn("a cache is linearizable here and not on another member: they share nothing of it", "cache", list[0], "peer", m.String())
	}
}

// Claim has a cache that this process has just made known to all members. It fails when another one has it with the
// other consistency.
func (s *Engine) Claim(ns *store.Namespace) error {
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
			return fmt.Errorf("another consistency: %s has the cache, and it is not linearizable there", m)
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
			return fmt.Errorf("another consistency: %s has the cache, and it is linearizable there", m.Member)
		}
	}
	return nil
}

// Released notes that a cache of this process was closed.
func (s *Engine) Released() { s.broadcast.Changed() }
