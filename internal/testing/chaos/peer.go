//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// peerEnv names the environment variable that makes a process run as a peer.
// Its value is a space-separated list of the peer's number, the directory of the
// run, the listen address, and the addresses of all peers.
const peerEnv = "PEERCACHE_CHAOS_PEER"

// linearEnv names the environment variable that makes a peer use Linearizable
// caches.
const linearEnv = "PEERCACHE_CHAOS_LINEARIZABLE"

// soakEnv names the environment variable that makes a peer take part in a soak
// run.
const soakEnv = "PEERCACHE_CHAOS_SOAK"

// These are a peer's possible roles in the consensus group. Zero means non-voter.
const (
	roleVoter = 1 + iota
	roleLeader
)

const (
	readers         = 4
	readInterval    = 4 * time.Millisecond // mean delay between a reader's Gets
	writeInterval   = 20 * time.Millisecond
	getTimeout      = time.Second
	setTimeout      = 10 * time.Second
	resumeGrace     = 3 * time.Second // time allowed for a resumed peer to rejoin
	publishInterval = 10 * time.Millisecond
)

// IsPeer reports whether Run started this process as a peer. If so, main should
// call RunPeer.
func IsPeer() bool { return os.Getenv(peerEnv) != "" }

// A peer is the node and workload of one child process.
type peer struct {
	number   int
	linear   bool          // whether the cache of written keys is Linearizable
	soak     bool          // whether the peer takes part in a soak run
	slowdown time.Duration // factor for the intervals of reads, writes and state updates
	release  string        // value of releaseEnv; empty unless the run has hot keys
	board    *scoreboard
	stats    *peerStats
	log      *slog.Logger // writes to the log file of this process
	node     *peercache.Node
	loads    *peercache.Cache[string] // cache populated by a loader
	writes   *peercache.Cache[string] // cache populated by Set, with no loader

	starvations   atomic.Uint64 // number of starts and ends of CPU spikes; odd during a spike
	directQueries atomic.Int64  // number of direct queries that takeDirectQuery has reported
}

// RunPeer runs a node and its workload until standard input is closed, and then
// leaves the cluster gracefully.
func RunPeer() error {
	args := strings.Fields(os.Getenv(peerEnv))
	if len(args) < 4 {
		return errors.New("malformed " + peerEnv)
	}
	number, err := strconv.Atoi(args[0])
	if err != nil || number < 0 || number >= maxPeers {
		return fmt.Errorf("invalid peer number %q", args[0])
	}
	board, err := openScoreboard(args[1])
	if err != nil {
		return err
	}
	logFile, err := os.CreateTemp(args[1], fmt.Sprintf("peer-%d-*.log", number))
	if err != nil {
		return err
	}
	defer logFile.Close()
	name := fmt.Sprintf("peer-%d@%s", number, args[2])
	p := &peer{number: number, linear: os.Getenv(linearEnv) != "", board: board, stats: &board.peers[number]}
	p.log = newLogger(logFile, name)
	p.release = os.Getenv(releaseEnv)
	p.soak = os.Getenv(soakEnv) != ""
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	replicationFactor := 3 // The fault scenario kills two peers at once.
	if p.soak {
		replicationFactor = soakCopies
	}
	p.node, err = peercache.Start(ctx, peercache.Config{
		Name:              name,
		Listen:            args[2],
		Join:              args[3:],
		ReplicationFactor: replicationFactor,
		Consensus:         consensus.New(consensus.Options{}),
		Logger:            p.log,
	})
	if err != nil {
		return err
	}
	defer p.node.Close()
	consistency := peercache.Available
	if p.linear {
		consistency = peercache.Linearizable
	}
	p.loads, err = peercache.New(p.node, "loads", peercache.Options[string]{Load: p.load})
	if err != nil {
		return err
	}
	options := peercache.Options[string]{Consistency: consistency}
	if p.release != "" {
		options.Codec = releaseCodec(p.release)
	}
	p.writes, err = peercache.New(p.node, "writes", options)
	if err != nil {
		return err
	}
	var wg sync.WaitGroup
	var s *service
	p.slowdown = 1
	if p.soak {
		p.slowdown = 10 // Leave the CPU to the service.
		s, err = newService(p)
		if err != nil {
			return err
		}
		if board.aging.Load() {
			if err := s.fillTables(ctx); err != nil {
				return err
			}
		}
		wg.Go(func() { s.run(ctx) })
		wg.Go(func() { p.publishUsage(ctx) })
		wg.Go(func() { p.measureDelay(ctx) })
		wg.Go(func() { p.runSpikes(ctx) })
	}
	wg.Go(func() { p.publish(ctx) })
	for range readers {
		wg.Go(func() { p.read(ctx) })
		if p.release != "" {
			wg.Go(func() { p.readHot(ctx) })
		}
	}
	wg.Go(func() { p.write(ctx) })
	_, _ = io.Copy(io.Discard, os.Stdin)
	if board.ending.Load() {
		err = s.readAll(ctx)
	}
	err = errors.Join(err, p.node.Shutdown(context.Background()))
	cancel()
	wg.Wait()
	return err
}

func loadedKey(i int) string { return fmt.Sprint("loaded-", i) }

func writtenKey(i int) string { return fmt.Sprint("written-", i) }

func loadedValue(key string) string { return "value of " + key }

func (p *peer) load(_ context.Context, key string) (string, error) {
	if i, err := strconv.Atoi(strings.TrimPrefix(key, "loaded-")); err == nil && i >= 0 && i < loadedKeys {
		if times := p.board.recordLoad(i, p.takeDirectQuery); times > 1 {
			p.logf("%s was loaded %d times; this peer has sent %d direct queries",
				key, times, p.loads.Stats().DirectQueries)
		}
	}
	return loadedValue(key), nil
}

// takeDirectQuery reports whether the cache has started a direct query for which no earlier
// call has returned true.
func (p *peer) takeDirectQuery() bool {
	for {
		taken := p.directQueries.Load()
		if taken >= p.loads.Stats().DirectQueries {
			return false
		}
		if p.directQueries.CompareAndSwap(taken, taken+1) {
			return true
		}
	}
}

// publish periodically writes the node's membership state to the scoreboard
// until ctx is canceled.
func (p *peer) publish(ctx context.Context) {
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	p.stats.incarnation.Store(p.node.Self().Incarnation)
	for ctx.Err() == nil {
		stats := p.node.Stats()
		p.stats.syncedShards.Store(syncedShards(stats))
		p.stats.digest.Store(stats.TableDigest)
		p.stats.members.Store(uint64(len(p.node.Members())))
		ready := uint64(0)
		if p.node.WaitReady(canceled) == nil {
			ready = 1
		}
		p.stats.ready.Store(ready)
		p.stats.role.Store(p.role())
		sleep(ctx, p.slowdown*publishInterval)
	}
}

// role returns this peer's role in the consensus group.
func (p *peer) role() uint64 {
	g := p.node.ConsensusStats()
	self := p.node.Self()
	switch {
	case g.Leader.Incarnation == self.Incarnation:
		return roleLeader
	case slices.ContainsFunc(g.Voters, func(m peercache.Member) bool { return m.Incarnation == self.Incarnation }):
		return roleVoter
	}
	return 0
}

// read reads random keys from both caches until ctx is canceled.
func (p *peer) read(ctx context.Context) {
	for ctx.Err() == nil {
		sleep(ctx, p.slowdown*rand.N(2*readInterval))
		if p.board.idle.Load() {
			continue
		}
		if rand.IntN(4) == 0 {
			p.readWritten(ctx, rand.IntN(writeKeys))
		} else {
			p.readLoaded(ctx, rand.IntN(loadedKeys))
		}
	}
}

// timed runs the given function with a timeout and measures its latency. The
// result is not valid, and should not be counted, if the process was paused or
// starved during the call, or is shutting down.
func (p *peer) timed(
	ctx context.Context, timeout time.Duration, call func(context.Context) error,
) (elapsed time.Duration, err error, valid bool) {
	stops := p.stats.stops.Load()
	starvations := p.starvations.Load()
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	start := time.Now()
	err = call(limited)
	elapsed = time.Since(start)
	paused := stops != p.stats.stops.Load() || stops%2 != 0
	starved := starvations != p.starvations.Load() || starvations%2 != 0
	if starved && err != nil && !errors.Is(err, peercache.ErrNotFound) {
		p.board.count(starvedFailures)
	}
	valid = !paused && !starved && ctx.Err() == nil && !errors.Is(err, peercache.ErrClosed)
	return elapsed, err, valid
}

func (p *peer) readLoaded(ctx context.Context, i int) {
	key := loadedKey(i)
	r := read{cache: p.loads.Name(), key: key, began: time.Now()}
	var v string
	elapsed, err, valid := p.timed(ctx, getTimeout, func(ctx context.Context) (err error) {
		v, err = p.loads.Get(ctx, key)
		return err
	})
	if err == nil && v != loadedValue(key) {
		p.reportWrongRead(&p.stats.wrong, r, "the value is not the loaded value")
	}
	if !valid {
		return
	}
	p.stats.recordGet(elapsed)
	if err != nil {
		p.recordFailure(&p.stats.failedGets, "Get "+key, err)
	}
}

// readWritten reads key i from p.writes and checks that the result is no older
// than the last write acknowledged before the read began.
func (p *peer) readWritten(ctx context.Context, i int) {
	key := writtenKey(i)
	r := p.beginRead(p.writes.Name(), key, i)
	var v string
	timeout := getTimeout
	if p.linear {
		timeout = 2 * time.Second // A read may have to wait for an election.
	}
	if p.board.hadSpikeWithin(0) {
		timeout = setTimeout // Without a loader, a read may have to wait for a starved owner.
	}
	elapsed, err, valid := p.timed(ctx, timeout, func(ctx context.Context) (err error) {
		v, err = p.writes.Get(ctx, key)
		return err
	})
	if valid {
		p.stats.recordGet(elapsed)
		if elapsed > getTimeout && timeout == setTimeout {
			p.board.count(slowReads)
		}
	}
	err = p.checkRead(r, i, v, err)
	if err != nil && valid {
		p.recordFailure(&p.stats.failedGets, "Get "+key, err)
	}
}

// checkRead reports a wrong read unless v and err are a legal result of r. i is the
// key's index in the scoreboard. checkRead returns err if the read failed.
func (p *peer) checkRead(r read, i int, v string, err error) error {
	attempted := p.board.attempted[i].Load()
	report := func(counter *atomic.Uint64, result string) {
		problem := fmt.Sprintf("the value is %s; write %d was acknowledged, and write %d is the last",
			result, r.acked, attempted)
		p.reportWrongRead(counter, r, problem)
	}
	switch {
	case errors.Is(err, peercache.ErrNotFound):
		if !mayBeAbsent(r.acked, attempted) {
			report(&p.stats.lost, "absent")
		}
	case errors.Is(err, errOtherRelease):
		if !mayBePrivate(r.acked, attempted) {
			report(&p.stats.stale, "of another release")
		}
	case err != nil:
		return err
	default:
		seq, parseErr := strconv.ParseUint(v, 10, 64)
		if parseErr != nil || seq > attempted {
			report(&p.stats.wrong, v)
		} else if seq < r.acked {
			report(&p.stats.stale, v)
		}
	}
	return nil
}

// writtenKeys returns the number of keys that the peers write in this run.
func (p *peer) writtenKeys() int {
	if p.release != "" {
		return hotKeys
	}
	return writeKeys
}

// write sets and deletes the keys assigned to this peer until ctx is canceled.
func (p *peer) write(ctx context.Context) {
	interval := p.slowdown * writeInterval
	if p.release != "" {
		interval = hotInterval
	}
	for ctx.Err() == nil {
		sleep(ctx, interval)
		if p.board.idle.Load() {
			continue
		}
		if p.soak && rand.IntN(writesPerBatch) == 0 {
			p.writeBatch(ctx)
			continue
		}
		i := rand.IntN(p.writtenKeys()/maxPeers)*maxPeers + p.number
		key := writtenKey(i)
		seq := p.beginWrite(key, i)
		elapsed, err, valid := p.timed(ctx, setTimeout, func(ctx context.Context) error {
			if isDelete(seq) {
				return p.writes.Delete(ctx, key)
			}
			return p.writes.Set(ctx, key, strconv.FormatUint(seq, 10))
		})
		p.endWrite(key, i, seq, err)
		if !valid {
			continue
		}
		p.stats.recordSet(elapsed)
		if err != nil {
			p.recordFailure(&p.stats.failedSets, "Set "+key, err)
		}
	}
}

// recordFailure counts and logs a failed call. Failures just after SIGCONT are
// counted separately, because the peer must first rejoin the cluster.
func (p *peer) recordFailure(counter *atomic.Uint64, call string, err error) {
	if p.stats.recentlyResumed() {
		p.stats.failedAfterResume.Add(1)
		return
	}
	counter.Add(1)
	p.logf("%s: %v", call, err)
}

// logf writes a message to the peer's log. It also prints the message to standard
// error, prefixed with the time and the peer's number.
func (p *peer) logf(format string, args ...any) {
	message := fmt.Sprintf(format, args...)
	p.log.Warn(message)
	fmt.Fprintf(os.Stderr, "%s peer %d: %s\n", time.Now().Format("15:04:05.000"), p.number, message)
}

func sleep(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}
