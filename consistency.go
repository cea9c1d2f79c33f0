package peercache

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

// Consistency is the consistency model of a cache. docs/CONSISTENCY.md compares
// the two models.
type Consistency uint8

// The consistency models.
const (
	// Available is the default model. Every running member serves reads and
	// writes, even during a network partition. A partitioned member may return
	// stale values. When the partition heals, the last write to each key wins.
	Available Consistency = iota
	// Linearizable guarantees that every call observes all calls that completed
	// before it started, on any node. Use it for locks, quotas and idempotency
	// keys. It requires [Config].Consensus on all members; see also
	// [Node.Group].
	//
	// A member that cannot reach a quorum rejects writes, and handles reads
	// according to [Options].OnQuorumLoss. A value is lost only if all owners
	// of its key crash within seconds of each other. While they are alive but
	// unreachable, calls fail with [ErrUnavailable]. A full cache that has no
	// loader returns [ErrFull] instead of evicting entries.
	//
	// Call [Node.WaitMembers] before [New], because a node that has not found
	// its peers yet forms a cluster of its own.
	Linearizable
)

// String returns "Available" or "Linearizable".
func (c Consistency) String() string { return [...]string{"Available", "Linearizable"}[min(c, 1)] }

// A QuorumLossPolicy specifies how a [Linearizable] cache handles Get on a
// member that cannot reach a quorum. If the cache has no loader, Get fails
// immediately with [ErrUnavailable] under either policy.
type QuorumLossPolicy uint8

// The values of [Options].OnQuorumLoss.
const (
	// QuorumLossLoad makes Get call the loader and return the result without
	// caching it. Get first waits for any load of the key that is in flight.
	// LoadTimeout covers both the wait and the load.
	QuorumLossLoad QuorumLossPolicy = iota
	// QuorumLossFail makes Get fail with ErrUnavailable, without calling the
	// loader.
	QuorumLossFail
)

// Consensus is the algorithm that members use to agree on the membership for
// [Linearizable] caches. Package consensus provides an implementation based on
// Raft.
type Consensus = group.Algorithm

// GroupStats describes the consensus group that serves the [Linearizable]
// caches, as seen by one node. It is zero until such a cache exists.
type GroupStats struct {
	// Generation identifies the group. It is 0 if the node has not found a
	// group.
	Generation uint64 `json:",string"`
	Epoch      uint64 // Epoch is incremented by each change of the group's membership.
	// Leader is the Raft leader, or the zero Member if the leader is unknown.
	Leader Member
	// Voters are the members that vote in Raft. A membership change needs a
	// majority of them.
	Voters []Member
	// LeaseLeft is the remaining time of the lease that lets this node serve
	// requests. It is 0 if the node has no quorum or is a client.
	LeaseLeft time.Duration
	// ShardsLost is the number of shards that this node has reset to empty
	// because all their owners failed at once.
	ShardsLost int64
}

// Group returns the state of the consensus group as seen by this node.
func (n *Node) Group() GroupStats {
	g := n.linear.Stats()
	return GroupStats{g.Generation, g.Epoch, newMember(g.Leader), newMembers(g.Voters), g.LeaseLeft, g.ShardsLost}
}

// ResetGroup marks every member that this node cannot reach as dead, so that
// [Linearizable] caches become available again. An operator needs it in two
// cases:
//
//   - A majority of [GroupStats].Voters has failed permanently within five
//     seconds.
//   - All owners of some keys are gone, and their failure cannot be confirmed.
//
// The cluster cannot distinguish these cases from a network partition, so call
// ResetGroup only if you know that the members are dead. A member that is still
// alive discards its Linearizable data when it reconnects. ResetGroup returns
// an error if the group has a quorum and all shards are available.
func (n *Node) ResetGroup(ctx context.Context) error { return n.linear.Reset(ctx) }

// checkConsistency adds a problem to f for each option that conflicts with the
// cache's consistency model.
func (o *Options[V]) checkConsistency(n *Node, f *problemList) {
	f.If(o.Consistency > Linearizable,
		"Consistency", "%d is neither Available nor Linearizable", o.Consistency)
	f.If(o.OnQuorumLoss > QuorumLossFail,
		"OnQuorumLoss", "%d is neither QuorumLossLoad nor QuorumLossFail", o.OnQuorumLoss)
	if o.Consistency == Available {
		f.If(o.OnQuorumLoss != QuorumLossLoad, "OnQuorumLoss", "requires a Linearizable cache")
		return
	}
	f.If(n.cfg.Consensus == nil, "Consistency",
		"Linearizable requires Config.Consensus; "+
			"set it to consensus.New(consensus.Options{}) on all members")
	f.If(o.IdleTTL != 0, "IdleTTL", "not supported by Linearizable caches")
	f.If(o.NearTTL != 0, "NearTTL", "not supported by Linearizable caches, which allow no stale reads")
	f.If(o.ReadReplicas, "ReadReplicas", "not needed: all owners of a Linearizable cache serve reads")
}

// chooseEngine selects the engine for the cache's consistency model. It also
// sets the model-dependent fields in its two arguments.
func (c *Cache[V]) chooseEngine(reg *store.Registration, hits *read.HitOptions) {
	c.engine = availableEngine{Reader: c.n.reader, Writer: c.n.writer}
	if c.opts.Consistency == Linearizable {
		c.engine, c.linear = c.n.linear, true
		reg.Linear, reg.LoadOnQuorumLoss = true, c.opts.OnQuorumLoss == QuorumLossLoad
		reg.StorageStats = func() bytestore.NamespaceStats { return c.n.linear.LocalStats(c.ns.Name) }
		hits.HasLease = c.n.linear.HasLeaseAt
	} else if !c.opts.DisableNearLeases && c.opts.NearTTL == 0 && !c.n.cfg.Client {
		reg.WantsLease = c.near.WantsLease
	}
}

// An engine implements the reads and writes of one consistency model.
type engine interface {
	Find(ctx context.Context, ns *store.Namespace, key string, o read.Options, spent time.Duration) read.Result
	FindMany(ctx context.Context, ns *store.Namespace, keys []string, o read.Options) []read.Result
	Scan(
		ctx context.Context, ns *store.Namespace, from protocol.Cursor, limit int, values bool,
	) ([]read.ScanItem, protocol.Cursor, error)
	Count(ctx context.Context, ns *store.Namespace) (int, error)
	Write(ctx context.Context, ns *store.Namespace, writes []*replication.Write)
	Clear(ctx context.Context, ns *store.Namespace) error
}

// availableEngine is the engine of Available caches.
type availableEngine struct {
	*read.Reader
	*replication.Writer
}
