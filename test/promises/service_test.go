package promises

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

const (
	maxBytes   = 8 << 20
	storeBytes = maxBytes * 13 / 16 // see "Memory" in docs/CONFIGURATION.md
	copies     = 2                  // the default ReplicationFactor

	// usableShare is the part of a store that sessions and rows can fill. Eviction starts
	// a little below the limit, and the counters and stampedes need room too.
	usableShare = 0.95

	valueBytes        = 2 << 10
	archiveValueBytes = 8 << 10
	entryBytes        = 2360 // memory of an entry with valueBytes

	fastRoundTrip = time.Millisecond
	slowLinkRate  = 1_000_000 // bytes per second

	// gracePeriod is how long the members keep asking the previous owners of a shard.
	gracePeriod = time.Second
)

func TestMain(m *testing.M) { clustertest.Main(m) }

// A service is a set of processes that cache the rows of one database, and keep
// sessions and counters only in the cache.
type service struct {
	*cell
	t         *testing.T
	cluster   *peercachetest.Cluster
	processes []*process
	history   history
	epoch     time.Time

	// The keys of the data. The workload never uses idleRows, and uses only the
	// first activeKeys sessions, so that no call can hide the loss of the rest.
	hotRows      []string // read all the time
	changingRows []string // read and changed all the time
	idleRows     []string // loaded at the start
	archive      []string // rows that are read at random
	sessions     []string
	counters     []string

	archiveCached int      // number of the archive's rows that were cached at the start
	slowMember    int      // index of the member on slow links
	seeds         []string // replaces Config.Join if it is not nil
	stopOverload  func()
	copyLog       copyLog

	mu                   sync.Mutex
	queried              map[rowVersion]time.Time // start of the first query
	failed               map[string]bool          // rows for which a query has failed
	warm                 bool                     // whether the caches have been filled
	eventStart           time.Time
	eventEnd             time.Time
	shardsMovedAt        time.Time // when the shards had stopped moving after the event
	overloaded           *process
	overloadedOwnerUntil time.Time       // until when the overloaded member may delay its peers
	falseDeath           bool            // whether a peer has removed the overloaded member
	steppedAside         bool            // whether the overloaded member has ever stepped aside
	archiveKept          float64         // part of archiveCached that was cached after the deploy
	lostValues           map[string]bool // keys whose values have been missed
	violations           []violation
	calls                int
	failures             int
}

// A process is one instance of the service.
type process struct {
	*service
	index        int
	node         *peercache.Node
	host         *peercachetest.Host
	rowCache     *peercache.Cache[[]byte]
	sessionCache *peercache.Cache[[]byte]
	counterCache *peercache.Cache[int64]

	alive   context.Context // ends when the process crashes
	die     context.CancelFunc
	serving context.Context // ends when the process starts no further calls
	drain   context.CancelFunc
	running sync.WaitGroup
}

// startService starts the processes, fills the caches, and starts the calls.
func startService(t *testing.T, c *cell) *service {
	s := &service{
		cell:         c,
		t:            t,
		history:      history{changes: make(map[string][]*change)},
		queried:      make(map[rowVersion]time.Time),
		failed:       make(map[string]bool),
		lostValues:   make(map[string]bool),
		copyLog:      copyLog{writes: make(map[string][]loggedWrite)},
		hotRows:      numbered("hot", activeKeys),
		changingRows: numbered("changing", activeKeys),
		idleRows:     numbered("idle", valuesIn(c.rowShare, c.size)-2*activeKeys),
		archive:      numbered("archive", c.archiveBytes/archiveValueBytes),
		sessions:     numbered("session", valuesIn(c.sessionShare, c.size)),
		counters:     numbered("counter", activeKeys),
		stopOverload: func() {},
		epoch:        time.Now(),
	}
	s.cluster = peercachetest.NewCluster(t, c.size, func(_ int, cfg *peercache.Config) {
		cfg.MaxBytes = maxBytes
		if s.seeds != nil {
			cfg.Join = s.seeds
		}
		cfg.Events = &peercache.Events{MemberLeft: s.onMemberLeft}
	})
	s.cluster.Network.DelayAll(fastRoundTrip / 2)
	t.Cleanup(s.stopCalls)
	for i := range c.size {
		s.newProcess(i)
	}
	s.fill()
	for _, p := range s.processes {
		p.startCalls()
	}
	time.Sleep(2 * time.Second)
	return s
}

func numbered(prefix string, count int) []string {
	keys := make([]string, count)
	for i := range keys {
		keys[i] = fmt.Sprint(prefix, "-", i)
	}
	return keys
}

// newProcess creates the caches on node i.
func (s *service) newProcess(i int) *process {
	p := &process{service: s, index: i, node: s.cluster.Nodes[i], host: s.cluster.Network.Host(s.cluster.Host(i))}
	p.alive, p.die = context.WithCancel(s.t.Context())
	p.serving, p.drain = context.WithCancel(p.alive)
	tags := func(key string, _ []byte) []string { return tagsOf(key) }
	p.rowCache = newCache(p, "rows", peercache.Options[[]byte]{Load: p.query, LoadMany: p.queryMany, TagsFor: tags})
	p.sessionCache = newCache(p, "sessions", peercache.Options[[]byte]{MinBytes: 5 << 20, TagsFor: tags})
	p.counterCache = newCache(p, "counters", peercache.Options[int64]{MinBytes: 32 << 10})
	s.processes = append(s.processes, p)
	return p
}

func newCache[V any](p *process, name string, opts peercache.Options[V]) *peercache.Cache[V] {
	cache, err := peercache.New(p.node, name, opts)
	require.NoError(p.t, err)
	return cache
}

// tagsOf divides the keys among ten tags, by their last digits.
func tagsOf(key string) []string { return []string{key[len(key)-1:]} }

// fill writes all sessions, and loads the hot and idle rows and half of the archive.
func (s *service) fill() {
	p := s.processes[0]
	for keys := range slices.Chunk(s.sessions, 100) {
		require.NoError(s.t, p.setSessions(p.alive, keys))
	}
	for keys := range slices.Chunk(slices.Concat(s.archive[:len(s.archive)/2], s.idleRows, s.hotRows), 100) {
		require.NoError(s.t, p.get(p.alive, keys))
	}
	s.archiveCached = s.countArchive()
}

// countArchive returns the number of cached rows of the archive.
func (s *service) countArchive() int {
	p := s.processes[len(s.processes)-1]
	count := 0
	for _, err := range p.rowCache.Keys(p.alive, "archive") {
		require.NoError(s.t, err)
		count++
	}
	return count
}

// applyPressure slows down the members and links that the cell asks for. Two
// pressures may affect the same member or different members.
func (s *service) applyPressure() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.warm = true
	skewed := oneOf(s.cell, s.processes[1:]...)
	skewed.host.SetSkew(s.skew)
	s.slowMember = oneOf(s.cell, s.processes[1:]...).index
	for i := range s.size {
		s.slowDownLink(i)
	}
	if s.stall > 0 {
		s.overloaded = oneOf(s.cell, s.processes[1:]...)
		s.stopOverload = clustertest.Overload(s.t, s.cluster, s.overloaded.index, s.stall)
		s.overloaded.running.Go(s.overloaded.watchOverload)
		s.t.Logf("%v: process %d stalls for %v at a time", s.now(), s.overloaded.index, s.stall)
	}
	s.t.Logf("%v: process %d has a clock offset of %v, and process %d has round trips of %v",
		s.now(), skewed.index, s.skew, s.slowMember, s.roundTrip)
}

// watchOverload excuses repeated loads while p has not stepped aside, and records that it has.
func (p *process) watchOverload() {
	for ; p.serving.Err() == nil; sleep(p.serving, time.Second/2) {
		if p.node.Stats().Overload != report.SteppedAside {
			// The peers may learn of a change two stalls later, and then keep asking the
			// previous owner for the grace period of one second.
			p.excuseLoadsFor(2*time.Second + 2*p.stall)
			continue
		}
		p.mu.Lock()
		p.steppedAside = true
		p.mu.Unlock()
	}
}

// excuseLoadsFor excuses repeated loads for the next d, if p is the overloaded
// process. It replaces the previous deadline.
func (p *process) excuseLoadsFor(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p == p.overloaded {
		p.overloadedOwnerUntil = time.Now().Add(d)
	}
}

func (s *service) onMemberLeft(m peercache.Member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.overloaded != nil && m.Addr == s.cluster.Addr(s.overloaded.index) && !s.falseDeath {
		s.t.Logf("%v: the overloaded member has been removed", s.now())
		s.falseDeath = true
	}
}

// slowDownLink configures the link between member i and the slow member.
func (s *service) slowDownLink(i int) {
	if s.roundTrip == fastRoundTrip || i == s.slowMember {
		return
	}
	for _, link := range [][]string{s.cluster.Hosts(i, s.slowMember), s.cluster.Hosts(s.slowMember, i)} {
		s.cluster.Network.Delay(link[0], link[1], s.roundTrip/2)
		s.cluster.Network.Rate(link[0], link[1], slowLinkRate)
	}
}

func (s *service) now() time.Duration { return time.Since(s.epoch).Round(time.Millisecond) }

func (s *service) runEvent() {
	s.mark(&s.eventStart, "the event starts")
	s.event.run(s)
	s.mark(&s.eventEnd, "the event has ended")
	if s.event.movesShards {
		nodes := s.cluster.Running()
		p := s.processes[slices.Index(s.cluster.Nodes, nodes[0])]
		p.running.Go(func() { s.watchShards(p.serving, nodes) })
	}
}

// watchShards records when the shards have stopped moving between the nodes.
func (s *service) watchShards(ctx context.Context, nodes []*peercache.Node) {
	isMoving := func(n *peercache.Node) bool {
		stats := n.Stats()
		agrees := len(n.Members()) == len(nodes) && stats.TableDigest == nodes[0].Stats().TableDigest
		return !agrees || stats.ShardsSyncing > 0
	}
	for slices.ContainsFunc(nodes, isMoving) {
		if !sleep(ctx, 500*time.Millisecond) {
			return
		}
	}
	time.Sleep(gracePeriod)
	s.mark(&s.shardsMovedAt, "the shards have stopped moving")
}

// serveAfterShardsMoved returns once the shards have not moved for d.
func (s *service) serveAfterShardsMoved(d time.Duration) {
	s.cluster.WaitFor("the shards have stopped moving", time.Minute, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return !s.event.movesShards || (!s.shardsMovedAt.IsZero() && time.Since(s.shardsMovedAt) >= d)
	})
}

func (s *service) mark(at *time.Time, message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	*at = time.Now()
	s.t.Logf("%v: %s", s.now(), message)
}

// start starts a new process.
func (s *service) start() *process {
	i := len(s.processes)
	s.slowDownLink(i)
	s.cluster.Start(i)
	return s.newProcess(i)
}

// add starts a process, and sends it calls once it is ready.
func (s *service) add() {
	p := s.start()
	ctx, cancel := context.WithTimeout(p.alive, 5*time.Minute)
	defer cancel()
	require.NoError(s.t, p.node.WaitReady(ctx))
	s.t.Logf("%v: process %d is ready", s.now(), p.index)
	p.startCalls()
}

// abortDeploy starts a process, and shuts it down when it has received its first page
// of shard data. The data arrives at slowLinkRate, so that the copy takes a while.
func (s *service) abortDeploy() {
	for i := range s.size {
		s.cluster.Network.Rate(s.cluster.Host(i), s.cluster.Host(s.size), slowLinkRate)
	}
	s.seeds = []string{s.cluster.Addr(0)} // Start would wait for a slow seed while the copy runs.
	p := s.start()
	// The next page takes at least another round trip.
	for start := time.Now(); p.node.Stats().SyncBytes == 0; time.Sleep(fastRoundTrip / 2) {
		require.Less(s.t, time.Since(start), time.Minute, "the new process copies no shards")
	}
	// If Start has waited for an overloaded member, a small cache may be copied already.
	synctest.Wait()
	if s.stall == 0 || p.node.Stats().State == peercache.MemberJoining {
		require.Equal(s.t, peercache.MemberJoining, p.node.Stats().State)
		observer := s.processes[0]
		observer.running.Go(func() { observer.watchOwners(p) })
	}
	s.shutDown(p.index)
	p.die()
}

// watchOwners checks that the aborted process owns no hot row in p's view, until
// that process has exited.
func (p *process) watchOwners(aborted *process) {
	isAborted := func(m peercache.Member) bool { return m.Addr == p.cluster.Addr(aborted.index) }
	for sleep(aborted.alive, 10*time.Millisecond) {
		for _, key := range p.hotRows {
			if slices.ContainsFunc(p.node.Owners("rows", key), isAborted) {
				p.violate(ownsNothing, time.Now(), "process %d owns %s", aborted.index, key)
				return
			}
		}
	}
}

// shutDown lets processes finish their calls and leave the cluster, all at once.
func (s *service) shutDown(indexes ...int) {
	for _, i := range indexes {
		s.processes[i].drain()
		s.processes[i].excuseLoadsFor(time.Hour) // until the process has exited
	}
	for _, i := range indexes {
		s.processes[i].running.Wait()
	}
	start := time.Now()
	leavesOneMember := len(s.cluster.Running()) == len(indexes)+1
	if leavesOneMember {
		s.logStoppingProcesses()
	}
	// A handoff waits for all members, and each of them may copy from the overloaded one.
	involvesOverloaded := s.overloaded != nil && s.cluster.IsRunning(s.overloaded.index)
	var hasNoHandoff atomic.Bool
	var leaving sync.WaitGroup
	for _, i := range indexes {
		p := s.processes[i]
		leaving.Go(func() {
			if err := p.node.Shutdown(p.alive); err != nil {
				p.record(violation{promise: handedOff, involvesOverloaded: involvesOverloaded}, start, err.Error())
				hasNoHandoff.Store(true)
			}
			// Several members that have declared the only survivor dead cannot tell that from a crash.
			// They stop like a whole cluster, without a successor and without an error.
			survivor := s.processes[len(s.processes)-1].node.Self().Incarnation
			isSurvivor := func(m peercache.Member) bool { return m.Incarnation == survivor }
			if len(indexes) > 1 && !slices.ContainsFunc(p.node.Members(), isSurvivor) {
				hasNoHandoff.Store(true)
			}
			p.host.Crash() // The process exits.
			p.excuseLoadsFor(clustertest.FailureDetectionTime)
			s.t.Logf("%v: process %d has left", s.now(), i)
		})
	}
	leaving.Wait()
	if leavesOneMember && hasNoHandoff.Load() {
		s.logSurvivors()
	}
	for _, i := range indexes {
		s.cluster.Kill(i)
	}
}

func (s *service) scaleDown() { s.shutDown(clustertest.UpTo(s.removed)...) }

func (s *service) kill() { s.crash(0, s.cluster.Kill) }

func (s *service) cutPower() { s.crash(0, s.cluster.Vanish) }

// crash stops process i in the middle of its calls, and waits for the failover.
func (s *service) crash(i int, stop func(int)) {
	s.processes[i].host.Pause() // Canceling the calls must not notify the peers.
	s.processes[i].die()
	s.logStoppingProcesses()
	s.logSurvivors()
	stop(i)
	time.Sleep(clustertest.FailureDetectionTime)
}

func (s *service) rows() []string {
	return slices.Concat(s.hotRows, s.changingRows, s.idleRows, s.archive)
}

// clear changes all rows in the database, and clears all caches.
func (s *service) clear() {
	p := s.processes[0]
	p.removeAll(s.rows(), p.rowCache.Clear)
	p.removeAll(s.sessions, p.sessionCache.Clear)
	p.removeAll(s.counters, p.counterCache.Clear)
}

// deleteTag changes the rows of one tag, and removes the tag's rows and sessions.
func (s *service) deleteTag() {
	const tag = "7"
	untagged := func(key string) bool { return !slices.Contains(tagsOf(key), tag) }
	p := s.processes[0]
	p.removeAll(slices.DeleteFunc(s.rows(), untagged),
		func(ctx context.Context) error { return p.rowCache.DeleteTag(ctx, tag) })
	p.removeAll(slices.DeleteFunc(slices.Clone(s.sessions), untagged),
		func(ctx context.Context) error { return p.sessionCache.DeleteTag(ctx, tag) })
}

// removeAll calls remove, and records that it has removed the keys. A starved
// member can make the call fail, so it has several attempts.
func (p *process) removeAll(keys []string, remove func(context.Context) error) {
	ctx, cancel := context.WithTimeout(p.alive, 20*time.Second)
	defer cancel()
	for ; ctx.Err() == nil; sleep(ctx, time.Second) {
		err := p.write(&change{removal: true}, keys, func(map[string]int) error { return remove(ctx) })
		if err == nil || p.stall == 0 {
			require.NoError(p.t, err)
			return
		}
		p.t.Logf("%v: %v", p.now(), err)
	}
}

// endOverload ends the overload, if any, and waits until all members own shards.
func (s *service) endOverload() {
	s.stopOverload()
	s.t.Logf("%v: no process is overloaded", s.now())
	s.cluster.WaitFor("all members own shards", 5*time.Minute, func() bool {
		time.Sleep(500 * time.Millisecond) // Stats is too expensive for frequent polling.
		return !slices.ContainsFunc(s.cluster.Running(), func(n *peercache.Node) bool {
			stats := n.Stats()
			return stats.Overload != "" || stats.ShardsOwned == 0
		})
	})
	s.cluster.WaitAgree()
}

func (s *service) stopCalls() {
	for _, p := range s.processes {
		p.drain()
	}
	for _, p := range s.processes {
		p.running.Wait()
	}
}

// checkAllValues checks all sessions, counters, hot rows and idle rows. It reads
// through every process, because each owner answers from its own copy.
func (s *service) checkAllValues() {
	for i, p := range s.processes {
		if s.cluster.IsRunning(i) {
			p.lookUpAllValues()
		}
	}
}

func (p *process) lookUpAllValues() {
	s := p.service
	for keys := range slices.Chunk(s.sessions, 100) {
		require.NoError(s.t, p.lookUpSessions(p.alive, keys))
	}
	require.NoError(s.t, p.lookUpCounters(p.alive, s.counters))

	keys := slices.Concat(s.hotRows, s.idleRows)
	start := time.Now()
	rows, err := p.rowCache.LookupMany(p.alive, keys)
	require.NoError(s.t, err)
	p.checkRows(rows, start)
	for _, key := range keys {
		if rows[key] == nil && s.history.latest(key) == 0 && s.archiveBytes == 0 {
			p.violateFor(key, staysWarm, start, "is no longer cached")
		}
	}
}

// minArchiveKept returns the number of archive rows that must be cached after a deploy, as a
// part of the number at the start. A full cache keeps evicting, so no particular row has
// to be cached.
//
// A member keeps its orphaned shards for 30 s unless they endanger written values, and evicts
// rows to make room for their sessions. That matters if five members are mostly full of
// sessions. In a smaller cluster, a member loses so many shards that it drops them early.
// With five members, 90 seeds kept 97.5% of the rows on average, with a standard deviation of
// 3.2 points. The default seed keeps 92%, and its worst run kept 89%. The bound of 80% is over
// five standard deviations below the average. It must stay above the share that a broken
// deploy keeps: up to 63% if transfers skip all loaded values, because the calls keep loading
// rows, and up to 68% if transfers do not wait for the memory of orphaned shards.
func (c *cell) minArchiveKept() float64 {
	keepsOrphanedSessions := c.sessionShare > 0.5 && c.size > 3
	if c.stall > 0 || keepsOrphanedSessions {
		return 0.8
	}
	return 0.9
}

// checkArchive checks that the cache is still full.
func (s *service) checkArchive() {
	count := s.countArchive()
	s.t.Logf("%v: %d rows of the archive are cached, and %d were at the start", s.now(), count, s.archiveCached)
	if float64(count) < s.minArchiveKept()*float64(s.archiveCached) {
		s.mu.Lock()
		s.archiveKept = float64(count) / float64(s.archiveCached)
		s.mu.Unlock()
		p := s.processes[len(s.processes)-1]
		p.violate(staysFull, time.Now(), "the cached rows fell from %d to %d", s.archiveCached, count)
	}
}

// A violation is an observation that contradicts a promise, if that promise applies.
type violation struct {
	promise promise
	detail  string

	afterEvent       bool // the event had started
	whileShardsMove  bool // the shards had not stopped moving after the start of the event
	duringFailover   bool // a member had crashed within the last 3 s
	ownerOverloaded  bool // an overloaded member had not stepped aside
	afterFalseDeath  bool // the overloaded member had been declared dead
	afterStepAside   bool // the overloaded member had stepped aside
	callerOverloaded bool // the call was made by the overloaded process

	key                     string  // the key whose value was wrong or missing, if any
	valuesLost              int     // number of different values that had been missed so far
	missesOnlyStarvedWrites bool    // the read is correct apart from writes that no healthy member stored
	missesOnlyLostWrites    bool    // the read is correct apart from writes that no surviving member stored
	involvesOverloaded      bool    // for handedOff, the overloaded member had not exited yet
	archiveKept             float64 // for staysFull, the part of the archive's cached rows that remained
}

// violate records a violation by a call or query that began at start.
func (p *process) violate(broken promise, start time.Time, format string, args ...any) {
	p.record(violation{promise: broken}, start, fmt.Sprintf(format, args...))
}

// violateFor is like violate, for a violation that concerns the value of one key.
func (p *process) violateFor(key string, broken promise, start time.Time, detail string) {
	p.record(violation{promise: broken, key: key}, start, key+" "+detail)
}

// record adds the state of the service to v, and records v.
func (p *process) record(v violation, start time.Time, detail string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.alive.Err() != nil {
		return // The goroutines of a crashed process keep running in the test.
	}
	call := fmt.Sprintf("%v to %v, process %d: ", start.Sub(p.epoch).Round(time.Millisecond), p.now(), p.index)
	v.detail = call + detail
	v.afterEvent = !p.eventStart.IsZero()
	shardsHadMoved := !p.shardsMovedAt.IsZero() && !start.Before(p.shardsMovedAt)
	v.whileShardsMove = p.event.movesShards && v.afterEvent && !shardsHadMoved
	v.duringFailover = p.event.crash && p.overlapsEventLocked(start)
	v.ownerOverloaded = start.Before(p.overloadedOwnerUntil)
	v.afterFalseDeath = p.falseDeath
	v.afterStepAside = p.steppedAside
	v.callerOverloaded = p == p.overloaded
	v.archiveKept = p.archiveKept
	if v.key != "" && p.applies(v) {
		p.lostValues[v.key] = true
	}
	v.valuesLost = len(p.lostValues)
	p.violations = append(p.violations, v)
}

// overlapsEventLocked reports whether the event has been running at any time
// since start.
func (s *service) overlapsEventLocked(start time.Time) bool {
	return !s.eventStart.IsZero() && (s.eventEnd.IsZero() || !s.eventEnd.Before(start))
}

// report fails the test for the violations that no condition or exception excuses.
func (s *service) report() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.t.Logf("%v: %d calls, of which %d failed; %d values were missed", s.now(), s.calls, s.failures, len(s.lostValues))
	broken := make(map[promise][]string)
	covered := make(map[string][]string)
	for _, v := range s.violations {
		if !s.applies(v) {
			continue
		}
		i := slices.IndexFunc(exceptions, func(e exception) bool {
			return slices.Contains(e.promises, v.promise) && e.covers(s.cell, v)
		})
		if i < 0 {
			broken[v.promise] = append(broken[v.promise], v.detail)
		} else {
			covered[exceptions[i].name] = append(covered[exceptions[i].name], v.detail)
		}
	}
	for name, details := range covered {
		s.t.Logf("%q covers %d violations, such as %s", name, len(details), details[0])
	}
	for p, details := range broken {
		s.t.Errorf("%q was broken %d times:\n%s", p, len(details), strings.Join(details[:min(len(details), 5)], "\n"))
	}
}
