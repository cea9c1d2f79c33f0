package read

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// A read requests a lease only in its first request, and only if that request
// goes to the primary in this node's routing table. Hedges, redirects and
// failovers never request one, so a grant always comes from that primary.

// wantsLease reports whether this node wants a near copy of a key in the given
// shard. An owner does not, because its store provides the value.
//
// With Options.ReadReplicas, reads are spread over the owners, but only the
// primary grants leases. A key is then requested from the primary only after it
// has been read repeatedly.
func (rd *Reader) wantsLease(v *cluster.View, ns *store.Namespace, key string, shard int) bool {
	reg := ns.Registration.Load()
	return reg != nil && reg.WantsLease != nil && !v.Owns(rd.local.Incarnation, shard) &&
		reg.WantsLease(key, reg.ReadReplicas)
}

// requestLease prepares the lease request for a read. It returns the zero
// Request if the read should not request a lease.
func (rd *Reader) requestLease(v *cluster.View, s *query) lease.Request {
	if !s.lease || !rd.wantsLease(v, s.ns, s.key, s.shard) {
		return lease.Request{}
	}
	return rd.leases.Request(v, v.Primary(s.shard))
}

// grant grants a member a lease on an entry that this node is about to send to
// it. It returns the zero Grant for a stale entry or one without a value.
func (rd *Reader) grant(member uint64, ns *store.Namespace, key string, e *protocol.Entry) protocol.Grant {
	if !rd.isLeasable(e) {
		return protocol.Grant{}
	}
	return rd.leases.Grant(member, ns, key, e.Order)
}

func (rd *Reader) isLeasable(e *protocol.Entry) bool {
	return e.IsValue() && rd.store.FreshnessOf(e) == store.Fresh
}
