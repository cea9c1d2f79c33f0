// Package membership makes this process a part of the cluster, or its client: it finds the others, is announced to
// them, and knows which members there are.
package membership

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
)

// A Membership makes this node a part of the cluster, or its client, and says which other members
// there are.
type Membership struct {
	local  *local.Member
	cfg    Config
	hooks  Hooks
	peers  *peer.Pool
	shards Shards

	discovery      *discovery
	gossip         atomic.Pointer[gossip.Gossip]       // nil for a client, and until the node may be announced
	polled         atomic.Pointer[[]protocol.NodeMeta] // the members as another member told
	announced      atomic.Bool                         // the members are those of gossip, not relayed
	left           atomic.Bool                         // this node has handed over what it held
	firstRoundDone atomic.Bool                         // the first round of seeds is over
	announceErr    atomic.Pointer[error]               // why a mounted node could not be announced when last tried

	replaced     replacedSet     // of the goroutine that calls LiveMembers
	unreadable   map[uint64]bool // of the same: members with an unreadable announcement
	dialBack     dialBack
	addrVerified atomic.Bool // a peer has reached this node at the address that it announces
}

// A Config is what of a node's configuration says how it becomes a member.
type Config struct {
	Join              []string
	Discover          func(ctx context.Context) ([]string, error)              // nil: there is none
	Resolve           func(ctx context.Context, host string) ([]string, error) // nil: names are for the dialer
	Client            bool                                                     // it never becomes one
	Listens           bool                                                     // it listens itself, and need not look whether it is served
	Standalone        bool                                                     // it reaches no member, and none reaches it
	HeartbeatInterval time.Duration                                            // of heartbeats
}

// Hooks are what a membership needs of the node. All are called concurrently.
type Hooks struct {
	NodeMeta     func() *protocol.NodeMeta // what this node tells others about itself at this moment
	Wake         func()                    // the members may have changed
	Refresh      func(ctx context.Context) // Wake, and waits until that has been looked at
	DeclaredDead func()                    // as in gossip.Config
}

// New returns the membership of a node that has yet to be connected.
func New(member *local.Member, cfg Config, hooks Hooks) *Membership {
	ms := &Membership{local: member, cfg: cfg, hooks: hooks, dialBack: newDialBack()}
	ms.discovery = newDiscovery(ms)
	return ms
}

// Connect says how the others are reached, and what this node holds. It is called once,
// before anything else.
func (ms *Membership) Connect(peers *peer.Pool, shards Shards) {
	ms.peers, ms.shards = peers, shards
}

// LiveMembers lists the members of the cluster now: by gossip once this node is a part of it, by
// another member's word until then. It is for one goroutine at a time.
func (ms *Membership) LiveMembers() []protocol.NodeMeta {
	var members []protocol.NodeMeta
	if !ms.cfg.Client && !ms.left.Load() {
		self := *ms.hooks.NodeMeta()
		if !ms.announced.Load() {
			self = ms.selfInView(self)
		}
		members = append(members, self)
	}
	if !ms.announced.Load() {
		if polled := ms.polled.Load(); polled != nil {
			members = append(members, *polled...)
		}
		return members
	}
	unreadable := make(map[uint64]bool)
	for _, m := range ms.gossip.Load().Members() {
		incarnation, err := local.ParseIncarnation(m.Name)
		if err != nil || incarnation == ms.local.Incarnation {
			continue
		}
		a, err := protocol.DecodeNodeMeta(incarnation, m.Meta, peer.CheckDialable)
		if err != nil {
			if unreadable[incarnation] = true; !ms.unreadable[incarnation] {
				ms.local.Warn("member left out of the view", "peer", m.Name, "err", err)
			}
			continue
		}
		members = append(members, a)
	}
	ms.unreadable = unreadable
	return ms.replaced.filter(members, ms.local.Incarnation)
}

// SetState announces another state of this node.
func (ms *Membership) SetState(s ring.State) {
	if ring.State(ms.local.State.Swap(uint32(s))) == s {
		return
	}
	ms.Reannounce()
}

// Reannounce tells the others, and the own view, what changed about this node.
func (ms *Membership) Reannounce() {
	if g := ms.gossip.Load(); g != nil {
		g.Update()
	}
	ms.hooks.Wake()
}

// CameBack tells the others that this node did not run for a while, and returns when its own view has that.
func (ms *Membership) Rejoin(ctx context.Context) {
	ms.Reannounce()
	ms.hooks.Refresh(ctx)
}

// ServePacket takes a packet of gossip that came through another member.
func (ms *Membership) ServePacket(from mux.Identity, req mux.Request) mux.Reply {
	g := ms.gossip.Load()
	if g == nil {
		return mux.Reply{Code: protocol.ReplyUnsupported}
	}
	g.Packet(gossip.Peer{Name: local.GossipName(from.Incarnation), Addr: from.Addr}, req.Body)
	return mux.Reply{}
}

// Seeds returns how the addresses of Join and Discover do, and why Discover failed last.
func (ms *Membership) Seeds() ([]Seed, error) { return ms.discovery.stats() }

// Failures says for people which of them do not answer, and why; empty: all do.
func (ms *Membership) SeedFailures() string { return ms.discovery.failures() }

// Unannounced returns why a node that the program serves could not be announced when that
// was last tried.
func (ms *Membership) AnnounceErr() error {
	if err := ms.announceErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Rediscover asks the seeds now.
func (ms *Membership) Rediscover() { ms.discovery.wakeUp() }

// LostSome is called when members are lost. Those that are started in their place may know no
// member here, and are found at the seeds.
func (ms *Membership) MembersLost() {
	ms.addrVerified.Store(false)
	ms.discovery.membersLost()
}

// Replaced is called with the error of a handshake that expected a certain process at an
// address.
func (ms *Membership) Replaced(addr string, err error) { ms.discovery.replaced(addr, err) }

// Search asks all seeds once.
func (ms *Membership) JoinSeeds(ctx context.Context) { ms.discovery.round(ctx) }

// Met returns how often another member answered at a seed.
func (ms *Membership) JoinCount() int64 { return ms.discovery.joined.Load() }

// Refuses returns why no connection for a purpose is taken now; nil: one is.
func (ms *Membership) CheckPurpose(purpose mux.Purpose) error {
	switch {
	case ms.local.Ctx.Err() != nil:
		return mux.Refuse(mux.RefusedLeaving, "this node is closed")
	case ms.gossip.Load() == nil && (purpose == mux.PurposeGossip || purpose == mux.PurposeStream):
		return mux.Refuse(mux.RefusedPurpose, peer.ErrNotAnnounced.Error())
	case ms.left.Load() && purpose == mux.PurposeStream:
		// 1. A node leaves, and finishes what it was asked. 2. Others leave, of which it is not
		// told. 3. A new node joins by its table, and takes from those others what has been
		// replaced since.
		return mux.Refuse(mux.RefusedLeaving, "this node has left the cluster")
	default:
		return nil
	}
}

// IsAnnounced reports whether the others are told of this node.
func (ms *Membership) IsAnnounced() bool { return ms.announced.Load() }

// Leaves notes that this node has handed over what it held, to members if there are any.
func (ms *Membership) MarkLeft() { ms.left.Store(len(ms.peers.Members()) > 0) }

// Gossip returns the gossip of this node; nil for a client, and until the node may be
// announced.
func (ms *Membership) Gossip() *gossip.Gossip { return ms.gossip.Load() }

// Shards reports the progress of this node's shard transfers.
type Shards interface {
	// UnfilledCount returns the number of owned shards that are still syncing.
	TransferCount() int
	// Incoming returns a count that grows while shard data arrives.
	IncomingProgress() int64
	// IsAway reports whether this node has yet to rejoin after a pause.
	IsRejoining() bool
}
