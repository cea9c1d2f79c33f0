//go:build unix

package chaos

import (
	"context"
	"fmt"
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

	// replacementsPerSpike spaces the CPU spikes so that each peer has one in every
	// quarter of an hour. The quarters of a one-hour run thus remain comparable.
	replacementsPerSpike = 3

	// agingRounds is the number of replacements with which age fills the version
	// vectors. Each new peer enters the vectors of the shards whose primary it is.
	agingRounds = basePeers * version.MaxOrigins
)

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
// replacements, one peer has a CPU spike.
func (r *run) runSoak(ctx context.Context) error {
	replaced := r.processes[permanentPeers:basePeers]
	interval := min(maxReplaceInterval, r.options.Soak/time.Duration(len(replaced)+1))
	rounds := int(r.options.Soak / interval)
	addrs, release, err := loopback.Reserve(rounds)
	if err != nil {
		return err
	}
	defer release()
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
				if err := r.waitFor(ctx, r.replicated, "shards did not regain two copies"); err != nil {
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
		// The spike comes at the end of the round, because a peer cannot step
		// aside until the new peer has evicted a tenth of its entries. The spike
		// shortens the next round.
		if round%replacementsPerSpike == 1 {
			if err := r.spike(ctx, r.processes[round/replacementsPerSpike%basePeers]); err != nil {
				return err
			}
		}
	}
	sampler.Wait()
	r.board.ending.Store(true)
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
