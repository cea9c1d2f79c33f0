package peercache

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/backup"
	"github.com/peercache/peercache/internal/engine/inspect"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/parts"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/tracing"
)

// A Node is this process as a peer of the cluster. Make one with [Start]. All
// methods may be called concurrently, and after Close, when those that return
// an error return [ErrClosed].
type Node struct {
	local *local.Member
	cfg   *Config      // by a pointer, so that package fmt prints no secret of it
	web   *http.Server // nil unless the node listens itself

	buffers sync.Pool // of *readBuffer

	memory     *store.Memory
	store      *store.Store
	shards     *repair.Shards
	replicator *replication.Replicator
	loader     *load.Loader
	reader     *read.Reader
	writer     *replication.Writer
	membership *membership.Membership
	limits     *membership.Limits
	survey     *inspect.Inspector
	backup     *backup.Backup
	restarter  *backup.Restarter // nil without a SnapshotDir
	audit      *inspect.Auditor
	linear     *linear.Engine

	peers  *peer.Pool
	events *task.Feed[func()]
	kick   chan struct{}      // holds a token when the loop has to look at the members again
	flush  chan chan struct{} // as kick; closed when the loop has looked

	ending  atomic.Bool     // Shutdown or Close was called
	ended   chan struct{}   // closed when that is over
	hurried context.Context // ends when Close was called
	hurry   context.CancelFunc
}

// Start starts a node, makes one round of attempts to join the members that
// [Config].Join and Discover name, and returns. The round takes 5 seconds at
// most and ends early with ctx, which bounds nothing else but the loading of
// the snapshot in [Config].SnapshotDir, which comes first.
//
// Start fails when the configuration is bad (a [*ConfigError]) or the address
// to listen on is unavailable, or when another node uses the SnapshotDir. It
// never fails because of peers: they are retried for as long as the node runs,
// and [Node.Stats] reports why a peer cannot be reached.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	listener := cfg.Listener
	n, err := prepare(ctx, cfg, &listener)
	if err != nil {
		if listener != nil {
			listener.Close()
		}
		return nil, err
	}
	if fields, safe := weakSecrets(n.cfg.Secret, n.cfg.AcceptSecrets); len(fields) > 0 {
		n.local.Warn("a secret is short enough to be guessed", "fields", fields, "wanted", safe)
	}
	if !n.cfg.Client {
		n.peers.Inbound.WarnIfUnauthenticated(listener, n.cfg.Advertise)
	}
	n.refresh()
	n.local.Go(n.local.Pauses.Run) // first: to read what there was takes its time
	if err := n.restarter.Load(ctx); err != nil {
		if listener != nil {
			listener.Close()
		}
		n.Close()
		return nil, err
	}
	n.local.Go(n.loop)
	n.local.Go(func(ctx context.Context) {
		n.events.Run(ctx, n.local.Callbacks, eventCalls, func(call func()) { call() }, n.reportPanic)
	})
	n.local.Go(func(ctx context.Context) { n.store.RunWatch(ctx, n.local.Callbacks, eventCalls, n.reportPanic) })
	n.local.Go(n.store.RunExpiry)
	n.shards.Start()
	n.local.Go(n.limits.Run)
	n.local.Go(n.audit.Run)
	n.restarter.Start()
	if listener != nil {
		n.web = n.peers.Inbound.NewServer(n)
		n.peers.Inbound.Listen(n.web, listener, n.cfg.TLS)
	}
	if err := n.membership.Join(ctx); err != nil {
		n.Close()
		return nil, err
	}
	return n, nil
}

// prepare does what of Start needs no network but the listener, which it sets.
func prepare(ctx context.Context, cfg Config, listener *net.Listener) (*Node, error) {
	cfg, err := cfg.complete()
	if err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, protocol.Errorf("start: %w", err)
	}
	if cfg.Listen != "" {
		if *listener, err = peer.Listen(ctx, cfg.Listen); err != nil {
			return nil, err
		}
	}
	return newNode(cfg, *listener)
}

func newNode(cfg Config, listener net.Listener) (*Node, error) {
	n := &Node{
		cfg:    &cfg,
		events: task.NewFeed[func()](maxQueuedEvents),
		kick:   make(chan struct{}, 1),
		flush:  make(chan chan struct{}),
	}
	self := local.Options{
		Name: cfg.Name, Zone: cfg.Zone, Addr: cfg.Advertise, Weight: cfg.Weight, Token: backup.PlacementToken(cfg.SnapshotDir),
		Interval: cfg.Heartbeat.Interval, Timeout: cfg.Heartbeat.Timeout, Log: cfg.Logger, Clock: clock.NewSystem(),
	}
	if c, ok := listener.(clock.Clock); ok {
		self.Clock = c
	}
	if listener != nil && self.Addr == "" {
		addr, err := peer.AdvertiseAddr(listener)
		if errors.Is(err, peer.ErrNotDialable) {
			return nil, &ConfigError{Faults: []string{fmt.Sprintf("Advertise: not given, and %v", err)}}
		}
		if err != nil {
			return nil, err
		}
		self.Addr = addr
	}
	n.local = local.New(self)
	n.limits = membership.NewLimits(n.local)
	n.memory = store.NewMemory(n.local, cfg.MaxBytes, cfg.MaxValueBytes)
	n.store = n.memory.NewStore(store.Options{
		Self: n.local.Incarnation, Now: n.local.Clock.Elapsed, Clock: n.local.HLC,
		OnWrite:  func(ns *store.Namespace, key string) { n.loader.Invalidate(ns, key) },
		OnModify: func() { n.restarter.Modified() },
		OnRead:   func(hash uint64) { n.shards.Accesses.Record(hash) },
		OnRenew:  func(hash uint64) { n.shards.RecordRenewal(hash) }, HasLimit: n.limits.HasRemote, Watch: n.watch(),
	})
	n.ended = make(chan struct{})
	n.hurried, n.hurry = context.WithCancel(context.Background())

	if len(n.announcement().Encode()) > protocol.MaxNodeMetaBytes {
		n.local.Token = 0 // a long Name that was good enough for the first start is so for the next
	}
	if size := len(n.announcement().Encode()); size > protocol.MaxNodeMetaBytes {
		return nil, &ConfigError{Faults: []string{fmt.Sprintf("Name, Zone, Advertise: together %d bytes too long to be announced", size-protocol.MaxNodeMetaBytes)}}
	}
	n.membership = membership.New(n.local, membership.Config{
		Join: cfg.Join, Discover: cfg.Discover, Resolve: peer.Resolver(listener, cfg.DialContext != nil),
		Client: cfg.Client, Listens: cfg.listens(), Standalone: cfg.alone(), HeartbeatInterval: cfg.Heartbeat.Interval,
	}, membership.Hooks{NodeMeta: n.announcement, Wake: n.wake, Refresh: n.refreshed, DeclaredDead: n.calledDead})
	n.peers = peer.New(n.local, peer.Config{
		Path: cfg.Path, Secret: cfg.Secret, AcceptSecrets: cfg.AcceptSecrets, TLS: cfg.TLS, Dial: cfg.DialContext,
	}, peer.Hooks{
		Lost:         func() { n.membership.MembersLost() },
		Replaced:     func(addr string, err error) { n.membership.Replaced(addr, err) },
		CompareClock: n.membership.CompareClock, MaxBody: n.memory.MaxBody, MaxBytesInFlight: n.memory.MaxInFlightBytes, Panicked: n.reportPanic,
	})
	n.shards = repair.New(n.local, n.store, n.peers, repair.Hooks{
		MaxBody: n.memory.MaxBody, Serving: n.peers.Inbound.Serving.Load, Synced: n.tellFilled, Cleared: func(ns *store.Namespace, is func(string) bool) { n.loader.InvalidateIf(ns, is) },
		Discover: func(ctx context.Context) { n.membership.JoinSeeds(ctx) }, Contacts: func() int64 { return n.membership.JoinCount() },
	})
	n.membership.Connect(n.peers, n.shards)
	n.limits.Connect(n.store, n.peers)
	n.replicator = replication.New(n.local, n.store, n.peers, n.shards)
	n.loader = load.New(n.local, n.store, otherOwners{n.shards, n.replicator}, cfg.MaxLoads, n.memory.CheckValue)
	n.reader = read.New(n.local, n.store, n.peers, n.shards, n.loader, n.memory.MaxBody)
	n.writer = replication.NewWriter(n.local, n.store, n.peers, n.shards, n.replicator, n.memory.CheckWrite)
	together := linear.EngineConfig{
		Local: n.local, Store: n.store, Peers: n.peers, Memory: n.memory, Reader: n.reader, Loader: n.loader, Algorithm: cfg.Consensus, OnGroupLost: n.tellGroupLost,
	}
	if !cfg.alone() {
		together.SettleTime = cfg.Heartbeat.Timeout
	}
	if !cfg.Client {
		together.NodeMeta = n.announcement
	}
	n.linear = linear.NewEngine(together)
	n.survey = inspect.New(inspect.Config{
		Local: n.local, Store: n.store, Peers: n.peers, Shards: n.shards, Replicator: n.replicator, Membership: n.membership, Memory: n.memory.Used, Group: n.linear.Report,
	})
	n.peers.Inbound.Hooks = peer.InboundHooks{
		CheckPurpose: n.membership.CheckPurpose, Gossip: n.membership.Gossip, ObserveDigest: n.membership.CompareDigest, Fast: n.serveFast, Serve: n.serve,
	}
	n.backup = &backup.Backup{Local: n.local, Shards: n.shards, Reader: n.reader, Linear: n.linear, Secrets: cfg.secrets()}
	n.restarter = backup.NewRestarter(n.backup, cfg.SnapshotDir, cfg.SnapshotEvery, n.tellUnsaved)
	n.audit = inspect.NewAuditor(inspect.AuditConfig{Local: n.local, Inspector: n.survey, Memory: n.memory, SampleEvery: cfg.AuditSampleEvery, OnMismatch: func(d report.Disagreement) { tell(n, cfg.Events.ReplicaMismatch, d) }})
	if cfg.AuditSampleEvery > 0 {
		n.writer.OnAcknowledged = n.audit.RecordWrite
	}
	n.local.Pauses.Init(n.local.Clock, cfg.Heartbeat.Timeout/2, n.paused)
	n.local.Awake = clock.NewLagMonitor(n.local.Tasks, n.local.Pauses.CheckCycles != 0) // without cycles time may not be real
	return n, nil
}

func (n *Node) reportPanic(p *task.PanicError) {
	n.local.Error("panic in a callback", p.Attrs())
}

// String returns the node's name and address.
func (n *Node) String() string { return n.local.Self().String() }

// Format prints [Node.String], whatever the verb: the configuration holds
// secrets.
func (n *Node) Format(f fmt.State, _ rune) { io.WriteString(f, n.String()) }

// Addr returns the host:port that peers dial, or "" for a node alone and for
// a client.
func (n *Node) Addr() string { return n.local.Addr }

// Rediscover asks Join and Discover now instead of at the next regular time.
// It returns at once.
func (n *Node) Rediscover() { n.membership.Rediscover() }

// SetMaxBytes changes [Config].MaxBytes of a running node. Caches whose own bound is
// more have the node's as theirs then.
func (n *Node) SetMaxBytes(size int64) error {
	if size < minMaxBytes {
		return fmt.Errorf("peercache: SetMaxBytes: %d is less than %d", size, minMaxBytes)
	}
	if n.local.Ctx.Err() != nil {
		return ErrClosed
	}
	n.memory.Resize(size)
	// How large a value may be. To tell it takes a moment, which no caller need wait for.
	n.local.Tasks.Go(func(context.Context) { n.membership.Reannounce() })
	return nil
}

// SetTracer has a tracer hear of requests to other members and of loads that begin from now on, in
// place of the one before. Nil: none does, and it costs nothing. One that panics is called no more.
func (n *Node) SetTracer(t *tracing.Tracer) { n.local.Tracer.Store(t) }

func (n *Node) forgetNear() {
	for _, f := range n.store.Namespaces.Registrations() {
		f.InvalidateAll()
	}
}

var _ http.Handler = (*Node)(nil)

func init() {
	parts.Of = func(node any) parts.Parts {
		n := node.(*Node)
		return parts.Parts{Local: n.local, Store: n.store, Peers: n.peers, Shards: n.shards, Loader: n.loader, Writer: n.writer}
	}
}
