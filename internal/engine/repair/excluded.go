package repair

import (
	"context"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

// A member that is excluded from the routing tables has the only copy of a shard if the
// other owner crashes during the transfer. It gives that copy only to its successors,
// because only they have the later writes. Other replicas get the entries through a
// successor. See "Excluded members as sources" in docs/design/membership.md.

// excludedSources returns the excluded or returning members from which this node needs
// the keys of a shard. A synced source replaces a member that has stepped aside only
// while all sources are reachable, because a crashed source stays in the view for
// seconds.
func (s *Shards) excludedSources(shard int) (sources []ring.Member) {
	if s.Synced(shard) {
		return nil
	}
	s.mu.Lock()
	pending := s.machine.PendingSources(shard)
	standby := s.machine.StandbySources(shard)
	s.mu.Unlock()
	v := s.local.View.Load()
	isUnreachable := func(id uint64) bool {
		m, alive := v.Find(id)
		return !alive || !s.peers.Healthy(m.Member)
	}
	if len(standby) > 0 && slices.ContainsFunc(pending, isUnreachable) {
		pending = append(pending, standby...)
	}
	for _, id := range pending {
		if m, alive := v.Find(id); alive && v.IsExcludedOrReturning(id) {
			sources = append(sources, m.Member)
		}
	}
	return sources
}

// CopyFromExcluded fetches key from the excluded members that may have its only copy. It
// must be called before this node answers the read repair of the member requester, and
// reports whether all members that it asked have responded. A node that is returning, or
// that has retained the shard, asks no member.
func (s *Shards) CopyFromExcluded(ctx context.Context, ns *store.Namespace, key string, requester uint64) bool {
	shard := ring.ShardOf(ns.Keyspace, key)
	if s.local.View.Load().IsReturning(s.local.Incarnation) || s.IsRetained(shard) {
		return true // Requests must not circle between returning members.
	}
	sources := s.excludedSources(shard)
	sources = slices.DeleteFunc(sources, func(m ring.Member) bool { return m.Incarnation == requester })
	if len(sources) == 0 {
		return true
	}
	copies := s.copyFromEach(ctx, sources, ns, key, protocol.GetLookup, true)
	return !slices.ContainsFunc(copies, func(c copyResult) bool { return !c.responded })
}

// mayDependOnAside reports whether a member that has stepped aside may have the only copy of
// a shard, which this node then gets from that member or through another source.
func (s *Shards) mayDependOnAside(shard int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.MayDependOnAside(shard)
}
