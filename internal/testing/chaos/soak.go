//go:build unix

package chaos

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	// permanentPeers is the number of peers that a soak run never replaces.
	permanentPeers = 2

	// maxReplaceInterval is the time between replacements in all but the shortest
	// soak runs, which still replace each of the other peers once.
	maxReplaceInterval = time.Minute

	samplesPerReplacement = 6
)

// runSoak replaces all peers except the permanent peers in turn, and samples the
// resource usage of every peer.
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
	for round := range rounds {
		if round > 0 {
			if err := r.replace(ctx, replaced[round%len(replaced)], addrs[round], round%2 == 0); err != nil {
				return err
			}
		}
		r.setPhase("steady")
		for range samplesPerReplacement {
			due := start.Add(time.Duration(len(r.samples)+1) * interval / samplesPerReplacement)
			if sleep(ctx, time.Until(due)); ctx.Err() != nil {
				return ctx.Err()
			}
			r.samples = append(r.samples, r.board.sample(time.Since(start)))
		}
	}
	return nil
}

// replace stops p and starts a successor at addr. Like a new pod, the successor
// has a new name and address, so any state that is kept per member accumulates.
func (r *run) replace(ctx context.Context, p *process, addr string, crash bool) error {
	return r.runPhase(ctx, fmt.Sprint("replace peer ", p.number), func() error {
		if crash {
			p.kill()
		} else if err := p.leave(); err != nil {
			return err
		}
		p.addr = addr
		return r.start(p)
	})
}
