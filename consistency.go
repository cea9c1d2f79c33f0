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

// A Consistency says what calls on a cache may see of calls before them. docs/CONSISTENCY.md has both
// side by side.
type Consistency uint8

// The consistencies of a cache.
const (
	// Available: every member answers as long as it runs, also when it is cut off from the others. It may
	// then see older values, and a write that only one side of a split has seen may be undone by a later one.
	Available Consistency = iota
	// Linearizable: every call sees what all calls that ended before it began have done, on whichever member.
	// For locks, quotas and idempotency keys. A value is lost only when all owners of its key die within seconds;
	// while they live and are cut off, it is [ErrUnavailable]. A cache without a loader that is full says
	// [ErrFull] and drops nothing. All members need a [Config].Consensus. Those that do not reach the majority of
	// the cluster take no writes, and read as [Options].WhenCut says. See [Node.Group]. Call [Node.WaitMembers] before New: a
	// process that finds no other is a cluster of its own.
	Linearizable
)

// String returns "Available" or "Linearizable".
func (c Consistency) String() string { return [...]string{"Available", "Linearizable"}[min(c, 1)] }

// A WhenCut says what a Linearizable cache does on a member that does not reach the majority.
type QuorumLossPolicy uint8

// What such a cache does. Without a loader it fails with [ErrUnavailable] at once.
const (
	QuorumLossLoad QuorumLossPolicy = iota // Get returns what the loader gives, and keeps nothing. It first waits for a load under way; LoadTimeout covers both
	QuorumLossFail                         // Get fails with ErrUnavailable
)

// Consensus is an algorithm by which members agree on who they are. Package consensus has one.
type Consensus = group.Algorithm

// GroupStats is what a node knows of the group of members that have Linearizable caches. It is zero as
// long as there is no such cache.
type GroupStats struct {
	Generation uint64        `json:",string"` // says which group it is; 0: the node knows of none
	Epoch      uint64        // counts the changes of its members
	Leader     Member        // zero: none is known
	Voters     []Member      // most of them have to agree on a change
	LeaseLeft  time.Duration // for how long the node may answer; 0: it is cut off from the majority, or a client
	ShardsLost int64         // shards of which all owners were gone at once, that this node has begun anew
}

// Group returns what this node knows of the group.
func (n *Node) Group() GroupStats {
	g := n.linear.Stats()
	return GroupStats{g.Generation, g.Epoch, newMember(g.Leader), newMembers(g.Voters), g.LeaseLeft, g.ShardsLost}
}

// ResetGroup goes on without the members that this node does not see. It is for a person who knows that they are
// dead, which nobody else can tell from a split: when most of [GroupStats].Voters are gone for good within five
// seconds, or all owners of some keys without a trace. Those that live after all drop what they hold of Linearizable
// caches when they come again. While nothing is missing it is an error.
func (n *Node) ResetGroup(ctx context.Context) error { return n.linear.Reset(ctx) }

// checkConsistency notes options that do not go with a cache's consistency.
func (o *Options[V]) checkConsistency(n *Node, f *faultList) {
	f.If(o.Consistency > Linearizable, "Consistency", "%d is neither Available nor Linearizable", o.Consistency)
	f.If(o.OnQuorumLoss > QuorumLossFail, "WhenCut", "%d is neither LoadDirect nor Fail", o.OnQuorumLoss)
	if o.Consistency == Available {
		f.If(o.OnQuorumLoss != QuorumLossLoad, "WhenCut", "given for a cache that is not Linearizable")
		return
	}
	f.If(n.cfg.Consensus == nil, "Consistency", "Linearizable needs a Config.Consensus on all members: consensus.New(consensus.Options{})")
	f.If(o.IdleTTL != 0, "IdleTTL", "given for a Linearizable cache, whose reads change nothing")
	f.If(o.NearTTL != 0, "NearTTL", "given for a Linearizable cache, which has no old copies")
	f.If(o.ReadReplicas, "ReadReplicas", "given for a Linearizable cache, of which all owners answer")
}

// chooseEngine sets all that depends on the cache's consistency.
func (c *Cache[V]) chooseEngine(f *store.Registration, hits *read.HitOptions) {
	c.engine = availableEngine{Reader: c.n.reader, Writer: c.n.writer}
	if c.opts.Consistency == Linearizable {
		c.engine, c.linear = c.n.linear, true
		f.Linear, f.LoadOnQuorumLoss = true, c.opts.OnQuorumLoss == QuorumLossLoad
		f.StorageStats = func() bytestore.NamespaceStats { return c.n.linear.LocalStats(c.ns.Name) }
		hits.HasLease = c.n.linear.HasLeaseAt
	}
}

// An engine reads and writes the caches of one consistency.
type engine interface {
	Find(ctx context.Context, ns *store.Namespace, key string, load bool, spent time.Duration) read.Result
	FindMany(ctx context.Context, ns *store.Namespace, keys []string, load bool) []read.Result
	Scan(ctx context.Context, ns *store.Namespace, from protocol.Cursor, most int, values bool) ([]read.ScanItem, protocol.Cursor, error)
	Count(ctx context.Context, ns *store.Namespace) (int, error)
	Write(ctx context.Context, ns *store.Namespace, writes []*replication.Write)
	Clear(ctx context.Context, ns *store.Namespace) error
}

// availableEngine is the engine of Available caches.
type availableEngine struct {
	*read.Reader
	*replication.Writer
}
