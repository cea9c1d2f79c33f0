//go:build unix

package chaos

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
)

const (
	// spikeLength exceeds the time that a starved member takes to step aside.
	spikeLength = 30 * time.Second

	// spinners is the number of busy goroutines in a CPU spike. Each of them runs
	// for at least 10 ms before it is preempted.
	spinners = 250

	// starvedDelay is the scheduling delay that every CPU spike must exceed in the
	// starved peer, and in no other peer.
	starvedDelay = 2 * time.Second

	spikePollInterval = 100 * time.Millisecond
)

// spikeDelays holds the longest scheduling delays during one CPU spike.
type spikeDelays struct {
	starved time.Duration // in the starved peer
	others  time.Duration // in any other peer
}

// spike requests a CPU spike from p, records the scheduling delays of all peers,
// and waits until p has recovered. It calls meanwhile during the spike.
func (r *run) spike(ctx context.Context, p *process, meanwhile func() error) error {
	return r.runPhase(ctx, fmt.Sprint("spike on peer ", p.number), func() error {
		for _, each := range r.processes {
			each.stats.delay.Store(0)
		}
		p.stats.spiking.Store(true)
		if err := sleepAndCall(ctx, spikeLength, meanwhile); err != nil {
			return err
		}
		delays := spikeDelays{starved: time.Duration(p.stats.delay.Load())}
		for _, other := range r.processes {
			if other != p {
				delays.others = max(delays.others, time.Duration(other.stats.delay.Load()))
			}
		}
		r.spikes = append(r.spikes, delays)
		return nil
	})
}

// measureDelay records how late this process wakes from a sleep, until ctx is
// canceled.
func (p *peer) measureDelay(ctx context.Context) {
	for ctx.Err() == nil {
		due := time.Now().Add(spikePollInterval)
		time.Sleep(spikePollInterval)
		storeMax(&p.stats.delay, uint64(time.Since(due)))
	}
}

// runSpikes overloads this process whenever the parent requests a CPU spike,
// until ctx is canceled.
func (p *peer) runSpikes(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, spikePollInterval) {
		if !p.stats.spiking.Load() {
			continue
		}
		p.starve(ctx)
		p.waitRecovered(ctx)
		p.stats.spiking.Store(false)
	}
}

// starve runs busy goroutines for spikeLength. It limits the process to one
// processor meanwhile, so that the other peers on this machine do not starve too.
func (p *peer) starve(ctx context.Context) {
	p.starvations.Add(1)
	defer p.starvations.Add(1)
	procs := runtime.GOMAXPROCS(1)
	defer runtime.GOMAXPROCS(procs)
	end := time.Now().Add(spikeLength)
	p.board.starvedUntil.Store(end.UnixNano())
	var wg sync.WaitGroup
	for range spinners {
		wg.Go(func() {
			for ctx.Err() == nil && time.Now().Before(end) {
			}
		})
	}
	wg.Wait()
}

// hadSpikeWithin reports whether any peer has been starved within the last d. A
// starved peer delays the other peers' calls for its keys.
func (b *scoreboard) hadSpikeWithin(d time.Duration) bool {
	return time.Since(time.Unix(0, b.starvedUntil.Load())) < d
}

// hadStallWithin reports whether any peer has been starved or stopped within the last d.
func (b *scoreboard) hadStallWithin(d time.Duration) bool {
	return b.hadSpikeWithin(d) || time.Since(time.Unix(0, b.stoppedUntil.Load())) < d
}

// waitRecovered waits until the node owns shards and is no longer overloaded, or
// ctx is canceled. A node may step aside even after its spike has ended.
func (p *peer) waitRecovered(ctx context.Context) {
	steppedAside := false
	for ; ctx.Err() == nil; sleep(ctx, spikePollInterval) {
		stats := p.node.Stats()
		if stats.Overload == report.SteppedAside {
			steppedAside = true
		}
		if stats.Overload == "" && stats.State == peercache.MemberActive && stats.ShardsOwned > 0 {
			break
		}
	}
	if steppedAside {
		p.board.count(stepAsides)
	}
}
