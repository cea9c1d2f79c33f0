package read

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// A read requests a near-copy lease only from the primary in this node's routing
// table, and never in a stored-only request.

// leaseScope returns the results of the read s that this node wants to keep in its near
// cache. A replica needs a lease only if the key has no entry, because its store provides
// the other results.
//
// With Options.ReadReplicas, reads are spread over the owners, but only the
// primary grants leases. A key is then requested from the primary only after it
// has been read repeatedly. position is the number of earlier remote keys in the same batch.
func (rd *Reader) leaseScope(s *spec, v *cluster.View, key string, shard, position int) protocol.LeaseScope {
	reg := s.ns.Registration.Load()
	if !s.Lease || reg == nil || !reg.UsesNearLeases {
		return protocol.NoLease
	}
	scope := protocol.LeaseMissing
	if !reg.Near.WantsAbsence(key, position) {
		scope = protocol.LeaseValue
	} else if s.loads() { // A missing key is about to be loaded.
		scope = protocol.LeaseNegative
	}
	// An owner keeps entries in its store, and needs a lease only for a key without an entry.
	keptInStore := scope != protocol.LeaseMissing && v.Owns(rd.local.Incarnation, shard)
	if keptInStore || !reg.Near.WantsLease(key, reg.ReadReplicas) {
		return protocol.NoLease
	}
	return scope
}

// requestLease prepares the lease request for a read. It returns zero values if the read
// should not request a lease.
func (rd *Reader) requestLease(s *spec, v *cluster.View, key string, shard int) (lease.Request, protocol.LeaseScope) {
	if scope := rd.leaseScope(s, v, key, shard, 0); scope != protocol.NoLease {
		if request := rd.leases.Request(v, v.Primary(shard)); !request.IsZero() {
			return request, scope
		}
	}
	return lease.Request{}, protocol.NoLease
}

// grant grants a member a lease on an entry that this node is about to send to it, if
// the entry is within scope. The zero entry stands for a miss.
func (rd *Reader) grant(
	member uint64, scope protocol.LeaseScope, ns *store.Namespace, key string, e *protocol.Entry,
) protocol.Grant {
	if !isInScope(e, scope) {
		return protocol.Grant{}
	}
	if e.Meta != nil && rd.store.FreshnessOf(e) != store.Fresh {
		return protocol.Grant{}
	}
	return rd.leases.Grant(member, ns, key, e.Order)
}

func isInScope(e *protocol.Entry, scope protocol.LeaseScope) bool {
	switch {
	case e.Order == version.Order{}:
		return scope >= protocol.LeaseMissing
	case e.IsValue():
		return scope >= protocol.LeaseValue
	}
	return scope >= protocol.LeaseNegative && !e.IsTombstone()
}
