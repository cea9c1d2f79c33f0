package membership

import (
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// replacedSet holds the members that gossip still lists even though a later
// incarnation at the same address is leaving or has left. Only one process can
// listen on an address, so these members must be dead. Excluding them before
// the failure detector notices prevents this data loss:
//
//  1. A process crashes and is restarted at the same address.
//  2. The new process shuts down gracefully.
//  3. The crashed process is still listed, so it is chosen as an owner, and the
//     replicas sent to it are lost.
//
// The set stores each member's metadata at the time it was excluded. A member
// whose metadata changes afterwards is alive and is included again. A live
// member can be excluded by mistake if the clock was set back between two runs,
// because the newer process then has the lower incarnation.
type replacedSet map[uint64]protocol.NodeMeta

// filter updates the set from the member list in listed, and returns that list
// without the replaced members. It modifies the list in place. It never removes
// the local node, whose incarnation is self.
func (r *replacedSet) filter(listed []protocol.NodeMeta, self uint64) []protocol.NodeMeta {
	now := make(replacedSet)
	for _, m := range listed {
		if was, known := (*r)[m.Incarnation]; known {
			now[m.Incarnation] = was
		} else if m.Incarnation != self && slices.ContainsFunc(listed, func(o protocol.NodeMeta) bool {
			return o.State == ring.Leaving && o.Addr == m.Addr && o.Incarnation > m.Incarnation
		}) {
			now[m.Incarnation] = m
		}
	}
	*r = now
	return slices.DeleteFunc(listed, func(m protocol.NodeMeta) bool {
		was, known := now[m.Incarnation]
		return known && was == m
	})
}
