package membership

import (
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// replaced are the members that are listed though a later process has left their address in order.
// One address has one process, so they are gone, and stay gone before the heartbeats have noticed:
//
//  1. A process crashes, and is started again. 2. The new one ends in order. 3. The one that crashed
//     is listed still: as an owner it would get copies that nobody has then.
//
// Each is here as it was announced when that was noticed. One that announces something else since
// lives: its clock was set back before it started, so that its incarnation is the earlier one.
type replacedSet map[uint64]protocol.NodeMeta

// leaveOut returns the listed members without those that were replaced. This node is none of them.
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
	return slices.DeleteFunc(listed, func(m protocol.NodeMeta) bool { was, known := now[m.Incarnation]; return known && was == m })
}
