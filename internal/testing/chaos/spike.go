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
	// spikeLength exceeds the time that an overloaded member takes to step aside.
	spikeLength = 8 * time.Second

	// spinners is the number of busy goroutines in a CPU spike. They cause scheduling
	// delays of about 0.1 s, which is enough for a member to step aside. With longer
	// delays, a Get would reach half of getTimeout and load its key again.
	spinners = 4

	spikePollInterval = 100 * time.Millisecond
)

// spike requests a CPU spike from p, and waits until p has recovered.
func (r *run) spike(ctx context.Context, p *process) error {
	return r.runPhase(ctx, fmt.Sprint("spike on peer ", p.number), func() error {
		p.stats.spiking.Store(true)
		return nil
	})
}

// runSpikes overloads this process whenever the parent requests a CPU spike,
// until ctx is canceled.
func (p *peer) runSpikes(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, spikePollInterval) {
		if !p.stats.spiking.Load() {
			continue
		}
		p.board.count(spikes)
		p.starve(ctx)
		// A member stays aside for at least 15 seconds after its overload.
		if p.node.Stats().Overload == report.SteppedAside {
			p.board.count(stepAsides)
			p.waitReturned(ctx)
		}
		p.stats.spiking.Store(false)
	}
}

// starve runs busy goroutines for spikeLength, and records the longest scheduling
// delay. It limits the process to one processor meanwhile, so that the other
// peers on this machine do not starve too.
func (p *peer) starve(ctx context.Context) {
	procs := runtime.GOMAXPROCS(1)
	defer runtime.GOMAXPROCS(procs)
	end := time.Now().Add(spikeLength)
	isOver := func() bool { return ctx.Err() != nil || time.Now().After(end) }
	var wg sync.WaitGroup
	for range spinners {
		wg.Go(func() {
			for !isOver() {
			}
		})
	}
	for !isOver() {
		start := time.Now()
		time.Sleep(time.Millisecond)
		storeMax(&p.board.spikeDelay, uint64(time.Since(start).Microseconds()))
	}
	wg.Wait()
}

// waitReturned waits until the node has taken its shards back, or ctx is canceled.
func (p *peer) waitReturned(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, spikePollInterval) {
		stats := p.node.Stats()
		isBack := stats.Overload != report.SteppedAside && stats.State == peercache.MemberActive
		if isBack && stats.ShardsOwned > 0 {
			p.board.count(returns)
			return
		}
	}
}
