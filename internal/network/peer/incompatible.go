package peer

import (
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	// incompatibleTTL is how long a refused process is reported. It spans several
	// discovery rounds, so a running process stays in the report.
	incompatibleTTL = time.Minute
	// maxIncompatible limits the number of reported processes, because versions
	// are compared before a peer has authenticated.
	maxIncompatible = 16
)

// handshakeVersions returns the protocol versions that this node offers to a peer.
// These are the versions that all members support. If the node offered its own
// range, a new process could join through this node although it is incompatible
// with another member.
func (p *Pool) handshakeVersions() protocol.Versions {
	if v := p.View.Load(); v != nil {
		if common, ok := v.Versions.Intersect(protocol.Supported()); ok {
			return common
		}
	}
	return protocol.Supported()
}

// An incompatibleSet holds the recent handshakes that failed because the two sides
// had no protocol version in common.
type incompatibleSet struct {
	mu      sync.Mutex
	expires map[string]time.Duration // keyed by a description of the failure
}

func (s *incompatibleSet) pruneLocked(now time.Duration) {
	maps.DeleteFunc(s.expires, func(_ string, expires time.Duration) bool { return expires <= now })
}

// add records a failure, and reports whether it was newly added. If the set is
// full, new failures are dropped.
func (s *incompatibleSet) add(description string, now time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pruneLocked(now)
	_, known := s.expires[description]
	if !known && len(s.expires) >= maxIncompatible {
		return false
	}
	if s.expires == nil {
		s.expires = make(map[string]time.Duration)
	}
	s.expires[description] = now + incompatibleTTL
	return !known
}

// noteIncompatible records and logs err if it is a version mismatch in a handshake
// with addr.
func (p *Pool) noteIncompatible(addr string, err error) {
	refusal, ok := errors.AsType[*mux.HandshakeError](err)
	if !ok || refusal.Code != mux.RefusedVersion {
		return
	}
	host, _, splitErr := net.SplitHostPort(addr) // the port of an inbound connection varies
	if splitErr != nil {
		host = addr
	}
	if p.incompatible.add(host+": "+refusal.Text, p.Clock.Elapsed()) {
		p.Error("peer has an incompatible protocol version", "remote", addr, "err", err)
	}
}

// Incompatible describes the processes that were recently refused, or are excluded
// from the view, because of their protocol versions. Each description has the host
// and both version ranges.
func (p *Pool) Incompatible() []string {
	s := &p.incompatible
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pruneLocked(p.Clock.Elapsed())
	return append(slices.Sorted(maps.Keys(s.expires)), p.View.Load().Incompatible...)
}
