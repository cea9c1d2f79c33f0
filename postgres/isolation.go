package postgres

import "context"

// An isolation marks the checkpoints of a leader that sees no other member. Such
// a checkpoint does not hold for the members that it reaches later:
//
//  1. The leader is cut off from the other members, and deletes keys on its side.
//  2. The partition heals. The checkpoint crosses before some of the deletions.
//  3. The leader dies, and the only copy of the remaining deletions is lost.
//
// The caches are therefore cleared after the heal, by that leader or the next one.
// Members that merely join have no old entries, and cause no Clear.
type isolation struct {
	Leader uint64 // incarnation, or 0 if the leader has peers
	Heals  int64  // the leader's Stats.PartitionHeals when the isolation began
}

const reasonIsolated = "the leader was cut off from the other members"

// trackIsolation updates l.state.Isolation, and clears the caches if a heal has
// ended the isolation.
func (l *leader) trackIsolation(ctx context.Context) error {
	self := l.node.Self().Incarnation
	members := l.node.Members()
	alone := len(members) == 1 && members[0].Incarnation == self
	if wasAlone := l.state.Isolation.Leader == self; alone == wasAlone {
		return nil
	}
	heals := l.node.Stats().PartitionHeals
	if alone {
		l.state.Isolation = isolation{self, heals}
		return nil
	}
	b := newBatch(len(l.rules))
	if heals > l.state.Isolation.Heals {
		for rule := range l.rules {
			b.clear(rule, reasonIsolated)
		}
	}
	l.state.Isolation = isolation{}
	return l.invalidate(ctx, b)
}

// crossedPartition reports whether c may come from the other side of a partition.
// That is not so for the client of a single member, or for a single member that
// has restored c from its snapshot.
func (f *Follower) crossedPartition(c checkpoint) bool {
	return c.Isolation.Leader != 0 && c.Isolation.Leader != f.node.Self().Incarnation &&
		(len(f.node.Members()) > 1 || f.node.Stats().PartitionHeals > 0)
}
