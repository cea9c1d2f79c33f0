package sim

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/sidecar"
	"github.com/peercache/peercache/peercachetest/memnet"
	"github.com/peercache/peercache/report"
)

const (
	port             = 7600
	probeHost        = "10.9.9.9"
	watchInterval    = 25 * time.Millisecond
	startTimeout     = time.Minute      // time allowed for the initial convergence
	convergeTimeout  = 30 * time.Second // time allowed for convergence after a fault
	shutdownTimeout  = 30 * time.Second // timeout of a graceful shutdown
	settleTime       = 2500 * time.Millisecond
	callTimeout      = 10 * time.Second // timeout of a client call
	largeCallTimeout = time.Minute      // timeout of a client call with large values

	// noDeadlineCutoff is the time after which a call without a deadline is
	// canceled.
	noDeadlineCutoff = 2 * time.Minute

	// One in every soakEvery runs idles for soakTime at the end, so that the
	// audit finishes checking every write and tombstones expire. Idling costs
	// more than the rest of the script, so the remaining runs skip it and must
	// become consistent without the extra time.
	soakTime  = 75 * time.Second
	soakEvery = 10
)

// A Result is the record of one simulation run. Call [Result.Check] to verify
// it.
type Result struct {
	Script     *Script
	History    *History
	Violations []Violation // violations detected during the run
	Trace      []string    // log of node, link and membership events
	LeasedHits int64       // number of Gets that were served from a leased copy
	AsideHits  int64       // number of LeasedHits on a member that had stepped aside
	ancestors  map[int]map[int]bool
	// disturbed holds the times at which the cluster was disturbed by a fault
	// or membership change, or converged again.
	disturbed []time.Duration
	cut       []time.Duration // times at which links were cut or healed
	paused    []time.Duration // times at which a node was paused
	// killed holds, for each key, the times at which one of its owners was
	// killed.
	killed   map[[2]string][]time.Duration
	restores []restoreRecord
	outages  []outage
	groups   groupLog
}

// A Violation describes a guarantee that the cluster failed to uphold.
type Violation struct {
	Kind string
	Text string
	Key  [2]string // affected cache and key, if any
}

// A member is a simulated host, its current node and its fault state.
type member struct {
	number   int
	host     *memnet.Host
	isClient bool         // whether the node has Config.Client
	moves    atomic.Int64 // number of Move steps so far
	isAside  atomic.Bool  // whether the node has stepped aside

	// The following fields are guarded by World.mu.
	node              *peercache.Node
	caches            map[string]*peercache.Cache[string]
	starts            int // number of nodes started so far
	running           bool
	starting          bool
	leaving           bool
	lastDisturbed     time.Duration // time of the last start, pause, resume or clock change
	restartAfterLeave bool          // start again once the shutdown completes
	deferCaches       bool          // start the next node without caches
	fresh             bool          // started, but not yet converged
	paused            bool
	gap               time.Duration   // see World.overload
	overloaded        bool            // overloaded, or not yet recovered
	out               bool            // killed or paused since the last convergence
	sees              map[uint64]bool // incarnations in the node's view, from its events
	domain            int
	// lastDomain is the member's latest nonzero domain. For a paused member, it
	// is the domain that the rest of the cluster formed during the pause.
	lastDomain int
	// resumeDomain equals lastDomain from the end of a pause until the member
	// has a domain again, and is 0 otherwise.
	resumeDomain  int
	domainChanges int
}

// A World is a simulated cluster that is executing a Script.
type World struct {
	script    *Script
	net       *memnet.Network
	proxies   sidecar.Mesh
	packets   *packetFilter
	startTime time.Time
	history   *History
	// ranks lists the nodes in the order of the last Rank step, or is nil before
	// the first. Only the goroutine that executes the steps uses it.
	ranks      []int
	leasedHits atomic.Int64
	asideHits  atomic.Int64
	counters   sync.Map // for each node, a function that opens cacheCounters once

	background sync.WaitGroup // starts, shutdowns, backups and restores in flight

	mu        sync.Mutex // guards the following fields
	members   []*member
	changed   chan struct{} // closed and replaced on each member state change
	links     linkState
	faults    faultLog
	domains   domains
	findings  findings
	seq       int64
	frames    int64         // request frame count at the last rate check
	framesAt  time.Duration // time of the last rate check, since startTime
	loads     int
	openReads []*openRead
	random    *rand.Rand
	backups   backupState
	groups    groupLog
	stopped   bool // set when clients must stop making calls
}

// linkState records the faults on links between members. Times are relative to
// the start of the run.
type linkState struct {
	cuts map[[2]int]bool // cuts is the set of cut links, keyed by (from, to).
	// slowUntil holds the time until which each slow link appears unresponsive,
	// keyed by (from, to).
	slowUntil map[[2]int]time.Duration
	// changedAt holds the time at which each link was last cut or healed, keyed
	// by its endpoints in ascending order.
	changedAt map[[2]int]time.Duration
	slow      bool          // true from the first slow link until the final heal
	maxDelay  time.Duration // longest delay of any slow link
}

// A faultLog records the faults that the checker must allow for.
type faultLog struct {
	losses    int
	weak      bool
	unsettled bool
	disturbed []time.Duration // times of faults and membership changes
	killedAt  map[[2]string][]time.Duration
	cutAt     []time.Duration
	pausedAt  []time.Duration
	outages   []outage
	// allKilled is set from the death of the last member until a member has started again.
	// restartedAt is the time of that start, or 0.
	allKilled   bool
	restartedAt time.Duration
}

// domains allocates domain numbers and records the ancestors of each domain.
type domains struct {
	last      int
	ancestors map[int]map[int]bool
}

// findings holds the violations and trace lines collected during a run.
type findings struct {
	violations []Violation
	trace      []string
}

// Run executes script and returns the recorded result. It must be called inside
// a [testing/synctest] bubble.
func Run(script *Script) *Result {
	w := &World{
		script:    script,
		net:       memnet.New(),
		startTime: time.Now(),
		history:   new(History),
		changed:   make(chan struct{}),
		random:    rand.New(rand.NewPCG(script.Seed, 1)),
		packets:   &packetFilter{random: rand.New(rand.NewPCG(script.Seed, 2))},
	}
	w.links.cuts = make(map[[2]int]bool)
	w.links.slowUntil = make(map[[2]int]time.Duration)
	w.links.changedAt = make(map[[2]int]time.Duration)
	w.domains.ancestors = make(map[int]map[int]bool)
	w.faults.killedAt = make(map[[2]string][]time.Duration)
	w.net.DelayAll(script.Delay)
	w.net.RateAll(script.Rate)
	if script.BallastSize > 0 {
		w.net.SetBuffer(ballastBuffer)
	}
	w.net.JitterAll(script.Jitter, script.Seed)
	for i := range script.Nodes {
		w.members = append(w.members, &member{number: i, host: w.net.Host(hostOf(i))})
		if script.ClockDrift > 0 {
			w.members[i].host.SetRate(1 + script.ClockDrift*(2*float64(i)/float64(script.Nodes-1)-1))
		}
	}
	if script.SnapshotEvery > 0 {
		dirs, err := os.MkdirTemp("", "sim")
		if err != nil {
			w.violate("disk", "%v", err)
		}
		w.backups.dirs = dirs
		defer os.RemoveAll(dirs)
	}
	w.play()
	w.end()
	return &Result{
		Script:     script,
		History:    w.history,
		Violations: w.findings.violations,
		Trace:      w.findings.trace,
		LeasedHits: w.leasedHits.Load(),
		AsideHits:  w.asideHits.Load(),
		ancestors:  w.domains.ancestors,
		disturbed:  w.faults.disturbed,
		cut:        w.faults.cutAt,
		paused:     w.faults.pausedAt,
		killed:     w.faults.killedAt,
		restores:   w.backups.restores,
		outages:    w.faults.outages,
		groups:     w.groups,
	}
}

func (w *World) play() {
	for _, m := range w.members {
		w.start(m)
		if m.number == 0 {
			w.background.Wait()
		}
	}
	w.background.Wait()
	if !w.awaitConvergence(startTimeout) {
		w.violate("convergence", "cluster did not converge after startup")
		return
	}
	defer w.watchGroups()()
	w.writeStaticKeys()
	w.writeBallast()
	stop := make(chan struct{})
	var watcher, clients sync.WaitGroup
	watcher.Go(func() { w.watch(stop) })
	for i, calls := range w.script.Clients {
		if w.isCacheless(i % w.script.Nodes) {
			continue
		}
		clients.Go(func() { w.client(i, w.members[i%w.script.Nodes], calls) })
	}
	if calls := w.script.ClientNodeCalls; calls != nil {
		if m := w.startClientNode(); m != nil {
			defer m.node.Close()
			clients.Go(func() { w.client(len(w.script.Clients), m, calls) })
		}
	}
	for _, s := range w.script.Steps {
		time.Sleep(s.After)
		w.step(s)
	}
	w.heal()
	healed := w.awaitConvergence(convergeTimeout)
	w.stop()
	clients.Wait()
	close(stop)
	watcher.Wait()
	if !healed {
		w.violate("convergence", "cluster did not converge within %v after all faults were healed:\n%s",
			convergeTimeout, w.describe())
		return
	}
	time.Sleep(settleTime)
	if w.script.Seed%soakEvery == 0 {
		time.Sleep(soakTime)
	}
	if !w.awaitConvergence(convergeTimeout) {
		w.violate("convergence", "cluster diverged again after converging:\n%s", w.describe())
		return
	}
	w.inspect()
}

// heal ends all faults and starts every node that is not running.
func (w *World) heal() {
	w.tracef("healing all faults")
	for _, m := range w.members {
		m.host.SetSkew(0)
		w.overload(m, 0)
		w.resume(m)
	}
	w.packets.lossPercent.Store(0)
	w.endSlow()
	w.net.DelayAll(w.script.Delay)
	w.net.RateAll(w.script.Rate)
	w.net.JitterAll(w.script.Jitter, w.script.Seed)
	w.healLinks()
	w.background.Wait()
	for _, m := range w.members {
		w.start(m)
		w.createDeferredCaches(m)
	}
	w.background.Wait()
}

// end closes all nodes and the network, and checks for leaked goroutines.
func (w *World) end() {
	w.stop()
	w.background.Wait()
	for _, m := range w.members {
		if m.node != nil {
			m.node.Close()
		}
	}
	w.net.Close()
	if left := leakedGoroutines(); left != "" {
		w.violate("goroutine leak", "still running after Close:\n%s", left)
	}
}

// isCacheless reports whether the script creates no caches on the given node.
func (w *World) isCacheless(node int) bool { return slices.Contains(w.script.Cacheless, node) }

func hostOf(i int) string { return fmt.Sprintf("10.0.0.%d", i+1) }

func (m *member) addr() string { return fmt.Sprint(hostOf(m.number), ":", port+m.moves.Load()) }

// config restarts m's host, opens a listener on it, and returns the
// configuration for a new node.
func (w *World) config(m *member) (peercache.Config, error) {
	w.mu.Lock()
	m.sees = make(map[uint64]bool)
	w.mu.Unlock()
	m.host.Restart()
	listener, err := m.host.Listen(m.addr())
	if err != nil {
		return peercache.Config{}, err
	}
	c := peercache.Config{
		Name:              fmt.Sprint("n", m.number),
		Listener:          listener,
		Insecure:          true,
		ReplicationFactor: w.script.ReplicationFactor,
		MaxBytes:          w.script.maxBytes(),
		DialContext:       w.packets.dialer(w.proxies.Dialer(m.host.DialContext)),
		Events: &peercache.Events{
			MemberJoined: func(p peercache.Member) {
				w.tracef("n%d sees %s, %s", m.number, p.Name, p.State)
				w.mu.Lock()
				defer w.mu.Unlock()
				m.sees[p.Incarnation] = true
			},
			MemberChanged: func(_, p peercache.Member) { w.tracef("n%d sees %s, %s", m.number, p.Name, p.State) },
			MemberLeft: func(p peercache.Member) {
				w.tracef("n%d removed %s from its view", m.number, p.Name)
				w.checkMemberRemoval(m, p)
				if p.Name == fmt.Sprint("n", m.number) {
					w.recordDeparture()
				}
			},
			ReplicaMismatch: func(d report.Disagreement) { w.onReplicaMismatch(m, d) },
		},
		AuditSampleEvery: 1,
		Heartbeat:        peercache.Heartbeat{Timeout: w.script.Timeout, Interval: w.script.Interval},
		Logger:           slog.New(slog.DiscardHandler),
	}
	if w.script.linearizable() {
		c.Consensus = consensus.New(w.script.Group.Options)
	}
	if w.backups.dirs != "" {
		c.SnapshotDir = filepath.Join(w.backups.dirs, c.Name)
		c.SnapshotEvery = w.script.SnapshotEvery
	}
	if slices.Contains(w.script.Small, m.number) {
		c.MaxBytes /= 8
	}
	if w.script.Large {
		c.MaxBytes = 1 << 30
		c.MaxValueBytes = max(w.script.ValueSize+1<<10, 16<<20)
	}
	for i := range w.script.Nodes {
		if i == m.number || !slices.Contains(w.script.Unlisted, i) {
			c.Join = append(c.Join, w.members[i].addr())
		}
	}
	return c, nil
}

// tracef appends a formatted line to the trace.
func (w *World) tracef(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.tracefLocked(format, args...)
}

func (w *World) disturb() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.disturbLocked()
}

// disturbLocked records that the routing tables are about to change.
func (w *World) disturbLocked() {
	w.faults.unsettled = true
	w.faults.disturbed = append(w.faults.disturbed, time.Since(w.startTime))
}

// recordDeparture records that a leaving member has removed itself from its routing
// table. This membership change happens after the handoff, not when Shutdown starts.
func (w *World) recordDeparture() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.faults.disturbed = append(w.faults.disturbed, time.Since(w.startTime))
}

func (w *World) tracefLocked(format string, args ...any) {
	prefix := fmt.Sprintf("%5d       %10v ", w.seq, time.Since(w.startTime).Round(time.Microsecond))
	w.findings.trace = append(w.findings.trace, prefix+fmt.Sprintf(format, args...))
}

func (w *World) violate(kind, format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.violateLocked(kind, format, args...)
}

func (w *World) violateLocked(kind, format string, args ...any) {
	v := Violation{Kind: kind, Text: fmt.Sprintf(format, args...)}
	w.findings.violations = append(w.findings.violations, v)
}

// changedLocked wakes the goroutines that are waiting for a member's state to
// change.
func (w *World) changedLocked() {
	close(w.changed)
	w.changed = make(chan struct{})
}

// nowLocked returns the current Instant on m, with a new sequence number.
func (w *World) nowLocked(m *member) Instant {
	w.seq++
	if m.isClient {
		w.updateClientDomainLocked(m)
	}
	anyPaused := slices.ContainsFunc(w.members, func(m *member) bool { return m.paused })
	return Instant{
		Seq:           w.seq,
		At:            time.Since(w.startTime),
		Domain:        m.domain,
		DomainChanges: m.domainChanges,
		ResumeDomain:  m.resumeDomain,
		Losses:        w.faults.losses,
		Weak:          w.faults.weak || m.leaving,
		Slow:          w.links.slow,
		Rediscovering: w.isRediscoveringLocked(m),
		AnyPaused:     anyPaused,
		Unsettled:     w.faults.unsettled,
	}
}

// beginCall waits until m is running and not paused, and returns its caches and
// the call's start instant. ok is false if clients must stop.
func (w *World) beginCall(m *member) (caches map[string]*peercache.Cache[string], instant Instant, ok bool) {
	for {
		w.mu.Lock()
		switch {
		case w.stopped:
			w.mu.Unlock()
			return nil, instant, false
		case m.running && !m.paused && m.caches != nil:
			caches = m.caches
			instant = w.nowLocked(m)
			w.mu.Unlock()
			return caches, instant, true
		}
		changed := w.changed
		w.mu.Unlock()
		<-changed
	}
}

// endCall returns the instant at which a call on m returned. If m is paused,
// endCall waits for it to resume, because a paused process cannot observe a
// result.
func (w *World) endCall(m *member) Instant {
	w.awaitResumed(m, nil)
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.nowLocked(m)
}

// awaitResumed waits until m is not paused or cancel is closed.
func (w *World) awaitResumed(m *member, cancel <-chan struct{}) {
	for {
		w.mu.Lock()
		paused := m.paused
		changed := w.changed
		w.mu.Unlock()
		if !paused {
			return
		}
		select {
		case <-changed:
		case <-cancel:
			return
		}
	}
}

func (w *World) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stopped = true
	w.changedLocked()
}

// pad extends value to the script's ValueSize. Half of the values are padded with random
// letters, so that a cache still evicts once it compresses the other half.
func (w *World) pad(value string) string {
	n := w.script.ValueSize - len(value) - 1
	if w.script.Large {
		n /= 1 << (shardOf("", value) % 3) // vary the size: full, half or quarter
	}
	if n <= 0 {
		return value
	}
	b := make([]byte, 0, len(value)+1+n)
	b = append(append(b, value...), '|')
	seed := xxhash.Sum64String(value)
	if seed%2 == 0 || w.script.MaxBytes == 0 {
		return string(append(b, strings.Repeat(".", n)...))
	}
	for random := rand.NewPCG(seed, 0); n > 0; n-- {
		b = append(b, 'a'+byte(random.Uint64()%26))
	}
	return string(b)
}

func unpad(value string) string {
	for i := range len(value) {
		if value[i] == '|' {
			return value[:i]
		}
	}
	return value
}
