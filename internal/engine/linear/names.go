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
	stale     = 3*peer.NoticeEvery + 10*time.Second // when what a member told and does not tell again counts no more
	agreeTime = time.Second                         // that others have to say how they have a cache that is made
	warnEvery = time.Minute
)

// Names say which caches are linearizable for whom. A cache is that for all members, or for none.
type names struct {
	mu     sync.Mutex
	told   map[uint64]told        // guarded by mu; by member
	differ map[string]ring.Member // guarded by mu; caches of this process that a member has otherwise
	warned clock.Rarely
}

// A told is what a member said last.
type told struct {
	names []string // of caches that are linearizable there
	at    time.Duration
}

// list returns the request that tells which caches of this process are linearizable.
func (s *Engine) list() []byte {
	var list []string
	for _, ns := range s.Store.Spaces.All() {
		if f := ns.Registration.Load(); f != nil && f.Linear {
			list = append(list, ns.Name)
		}
	}
	return protocol.EncodeNames(list)
}

// serveNames notes which caches of another member are linearizable, and answers which of them are not so here.
func (s *Engine) serveNames(from mux.Identity, req mux.Request) mux.Reply {
	list, err := protocol.ReadNames(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	s.names.mu.Lock()
	defer s.names.mu.Unlock()
	s.names.told[from.Incarnation] = told{list, s.Local.Clock.Elapsed()}
	s.tellStoreLocked()
	var other []string
	for _, name := range list {
		if ns := s.Store.Known([]byte(name)); ns != nil {
			if f := ns.Registration.Load(); f != nil && !f.Linear {
				other = append(other, name)
			}
		}
	}
	return mux.Reply{Body: protocol.EncodeNames(other)}
}

// tellStoreLocked has the store refuse calls that take a linearizable cache for another one.
func (s *Engine) tellStoreLocked() {
	linear := make(map[string]time.Duration)
	for id, t := range s.names.told {
		if s.Local.Clock.Elapsed()-t.at > stale {
			delete(s.names.told, id)
			continue
		}
		for _, name := range t.names {
			linear[name] = max(linear[name], t.at+stale)
		}
	}
	s.Store.Linear.Store(&linear)
}

// differs hears which caches are linearizable here and not on another member.
func (s *Engine) differs(m ring.Member, reply mux.Reply) {
	list, err := protocol.ReadNames(reply.Body)
	if err != nil || reply.Code != protocol.ReplyOK || len(list) == 0 {
		return
	}
	s.names.mu.Lock()
	defer s.names.mu.Unlock()
	for _, name := range list {
		s.names.differ[name] = m
	}
	if s.names.warned.Due(s.Local.Clock, warnEvery) {
		s.Local.Warn("a cache is linearizable here and not on another member: they share nothing of it", "cache", list[0], "peer", m.String())
	}
}

// Claim has a cache that this process has just made known to all members. It fails when another one has it with the
// other consistency.
func (s *Engine) Claim(ns *store.Namespace) error {
	if ns.Registration.Load().Linear {
		s.begin()
		s.names.mu.Lock()
		delete(s.names.differ, ns.Name)
		s.names.mu.Unlock()
		ctx, cancel := context.WithTimeout(s.Local.Life, agreeTime)
		defer cancel()
		s.notice.Tell(ctx)
		s.notice.Changed()
		s.names.mu.Lock()
		defer s.names.mu.Unlock()
		if m, ok := s.names.differ[ns.Name]; ok {
			return fmt.Errorf("another consistency: %s has the cache, and it is not linearizable there", m)
		}
		return nil
	}
	s.names.mu.Lock()
	defer s.names.mu.Unlock()
	for id, t := range s.names.told {
		m, ok := s.Local.View.Load().Find(id)
		switch {
		case !ok || s.Local.Clock.Elapsed()-t.at > stale:
			delete(s.names.told, id)
		case slices.Contains(t.names, ns.Name):
			return fmt.Errorf("another consistency: %s has the cache, and it is linearizable there", m.Member)
		}
	}
	return nil
}

// Released notes that a cache of this process was closed.
func (s *Engine) Released() { s.notice.Changed() }
