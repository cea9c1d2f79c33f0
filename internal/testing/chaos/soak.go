//go:build unix

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	// soakCopies is the ReplicationFactor of a soak run, which is the default.
	soakCopies = 2

	// permanentPeers is the number of peers that a soak run never replaces.
	permanentPeers = 2

	// maxReplaceInterval is the time between replacements in all but the shortest
	// soak runs, which still replace each of the other peers once.
	maxReplaceInterval = time.Minute

	samplesPerReplacement = 6

	// roundsPerCycle spaces the stalls. A cycle has one stop and one CPU spike, so each
	// peer has both in every quarter of an hour. The quarters of a one-hour run thus
	// remain comparable.
	roundsPerCycle = 3

	// agingRounds is the number of replacements with which age fills the version
	// vectors. Each new peer enters the vectors of the shards whose primary it is.
	agingRounds = basePeers * version.MaxOrigins
)

// stopLengths are the lengths of the stops, which are used in turn. They range from a stop
// that only outlasts the near-copy leases, through stops around the time at which a peer is
// declared dead, to a stop during which the other peers replace the stopped peer's copies.
var stopLengths = [...]time.Duration{
	10 * time.Second, 2500 * time.Millisecond, 700 * time.Millisecond, 4 * time.Second,
	1800 * time.Millisecond, 20 * time.Second, 3 * time.Second,
}

// age gives a new cluster the history of a cluster that has run for hours. The
// version vectors, GC watermarks and tag table have size limits, but the workload
// fills them slowly. Without aging, they would look like leaks, and the run would
// end before memory use peaks.
//
// The caches must still be empty, so that the replacements are quick. Each new
// peer calls [service.fillTables].
func (r *run) age(ctx context.Context) error {
	addrs, release, err := loopback.Reserve(agingRounds)
	if err != nil {
		return err
	}
	defer release()
	r.board.aging.Store(true)
	defer r.board.aging.Store(false)
	r.setPhase("aging")
	replaced := r.processes[permanentPeers:basePeers]
	for round, addr := range addrs {
		if err := r.replace(replaced[round%len(replaced)], addr, false); err != nil {
			return fmt.Errorf("aging: %w", err)
		}
		if err := r.waitConverged(ctx); err != nil {
			return err
		}
	}
	return nil
}

// runSoak replaces all peers except the permanent peers in turn, and samples the
// resource usage of every peer. Every second replacement is a kill. Between some
// replacements, one peer is stalled by SIGSTOP or by a CPU spike.
func (r *run) runSoak(ctx context.Context) error {
	replaced := r.processes[permanentPeers:basePeers]
	interval := min(maxReplaceInterval, r.options.Soak/time.Duration(len(replaced)+1))
	rounds := int(r.options.Soak / interval)
	addrs, release, err := loopback.Reserve(2 * rounds)
	if err != nil {
		return err
	}
	defer release()
	visitorAddrs := addrs[rounds:]
	start := time.Now()
	var sampler sync.WaitGroup
	defer sampler.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	sampler.Go(func() { r.sampleUsage(ctx, rounds*samplesPerReplacement, interval/samplesPerReplacement) })
	for round := range rounds {
		if round > 0 {
			p := replaced[round%len(replaced)]
			crash := round%2 == 0
			if crash {
				if err := r.waitReplicated(ctx); err != nil {
					return err
				}
			}
			replace := func() error { return r.replace(p, addrs[round], crash) }
			if err := r.runPhase(ctx, fmt.Sprint("replace peer ", p.number), replace); err != nil {
				return err
			}
			if crash {
				r.board.count(kills)
			} else {
				r.board.count(shutdowns)
			}
		}
		r.setPhase("steady")
		sleep(ctx, time.Until(start.Add(time.Duration(round+1)*interval)))
		if ctx.Err() != nil {
			return ctx.Err()
		}
		// A stall comes at the end of the round, because a peer cannot step aside
		// until the new peer has evicted a tenth of its entries. The stall shortens
		// the next round.
		if err := r.stall(ctx, round, visitorAddrs[round]); err != nil {
			return err
		}
	}
	sampler.Wait()
	r.board.ending.Store(true)
	return nil
}

// stall stops or starves one peer, if the round has a stall, and waits until that peer
// has recovered. In every second cycle, an additional peer, the visitor, starts at
// visitorAddr during the stall, and leaves after the recovery.
func (r *run) stall(ctx context.Context, round int, visitorAddr string) error {
	cycle := round / roundsPerCycle
	stalled := r.processes[cycle%basePeers]
	visitor := r.processes[basePeers]
	meanwhile := func() error {
		if cycle%2 == 1 {
			return nil
		}
		r.board.count(joinsDuringStalls)
		visitor.addr = visitorAddr
		return r.start(visitor)
	}

	var err error
	switch round % roundsPerCycle {
	case 0:
		err = r.stop(ctx, stalled, stopLengths[cycle%len(stopLengths)], meanwhile)
	case 1:
		err = r.spike(ctx, stalled, meanwhile)
	}
	if err != nil || visitor.cmd == nil {
		return err
	}
	return r.runPhase(ctx, "visitor leaves", visitor.leave)
}

// stop suspends p with SIGSTOP for the given length of time, and waits until it has
// rejoined. It calls meanwhile during the stop.
func (r *run) stop(ctx context.Context, p *process, length time.Duration, meanwhile func() error) error {
	if err := r.waitReplicated(ctx); err != nil {
		return err
	}
	r.board.count(sigstops)
	return r.runPhase(ctx, fmt.Sprintf("stop peer %d for %v", p.number, length), func() error {
		r.board.stoppedUntil.Store(time.Now().Add(length).UnixNano())
		if err := p.pause(); err != nil {
			return err
		}
		if err := sleepAndCall(ctx, length, meanwhile); err != nil {
			return err
		}
		if err := p.resume(); err != nil {
			return err
		}
		// Until the peer has run for a while, the scoreboard shows its state before the stop.
		sleep(ctx, resumeGrace)
		return nil
	})
}

// sleepAndCall sleeps for the given length of time, and calls f at a random moment
// within that time.
func sleepAndCall(ctx context.Context, length time.Duration, f func() error) error {
	end := time.Now().Add(length)
	sleep(ctx, rand.N(length))
	if err := f(); err != nil {
		return err
	}
	sleep(ctx, time.Until(end))
	return nil
}

// sampleUsage takes n samples at the given interval, unless ctx is canceled.
func (r *run) sampleUsage(ctx context.Context, n int, interval time.Duration) {
	start := time.Now()
	for i := 1; i <= n && ctx.Err() == nil; i++ {
		sleep(ctx, time.Until(start.Add(time.Duration(i)*interval)))
		r.samples = append(r.samples, r.board.sample(time.Since(start)))
	}
}

// waitReplicated waits until the cluster has recovered from all earlier faults.
func (r *run) waitReplicated(ctx context.Context) error {
	return r.waitFor(ctx, r.replicated, "shards did not regain two copies")
}

// replicated reports whether the cluster must survive a kill: the peers agree on
// the owners, no peer has a CPU spike, and every shard has two complete copies.
func (r *run) replicated() bool {
	copies := uint64(0)
	for _, p := range r.processes[:basePeers] {
		copies += p.stats.syncedShards.Load()
	}
	return r.converged() && copies == soakCopies*ring.Shards
}

// syncedShards returns the number of shards of which a node has a complete copy.
// It returns 0 while the node copies shards, or has data that a replica may lack.
func syncedShards(stats peercache.Stats) uint64 {
	if stats.ShardsSyncing > 0 || stats.ReplicasBehind > 0 {
		return 0
	}
	return uint64(stats.ShardsSynced)
}

// replace stops p and starts a successor at addr. Like a new pod, the successor
// has a new name and address, so any state that is kept per member accumulates.
func (r *run) replace(p *process, addr string, crash bool) error {
	if crash {
		p.kill()
	} else if err := p.leave(); err != nil {
		return err
	}
	p.addr = addr
	return r.start(p)
}
