//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/testing/loopback"
)

// Options configures [Run].
type Options struct {
	Dir    string    // empty directory for the scoreboard and the logs; the caller removes it
	Out    io.Writer // destination of the timeline
	Errors io.Writer // destination of the peers' standard error
	Short  bool      // whether to run a reduced scenario of a few seconds

	// Linearizable makes the cache of written keys Linearizable. When the scenario kills
	// two peers at once, one of them is then the Raft leader.
	Linearizable bool

	// Hot concentrates the reads and writes on a few keys, so that they race in the near
	// caches. The peers then run two releases, and each restart changes a peer's release.
	Hot bool

	// Soak, if positive, replaces the fault scenario with a soak run of this length.
	// A soak run requires Linux, because it reads /proc.
	Soak time.Duration
}

// A Report summarizes the requests that all peers made during a run.
type Report struct {
	Gets, Sets             uint64
	FailedGets, FailedSets uint64
	FailedAfterResume      uint64 // calls that failed within 3 s of the peer's SIGCONT
	Reloads                uint64 // loads of keys that had already been loaded
	Lost                   uint64 // calls that found an acknowledged Set or Increment missing
	Stale                  uint64 // reads older than an acknowledged write
	Wrong                  uint64 // reads of a value that was never written
	SlowestGet, SlowestSet time.Duration
	Phases                 []Phase

	// These fields are set only by a soak run.
	Calls, FailedCalls uint64 // calls for batch reads, pages, rows, tags, sessions, counters and locks
	Coverage           Coverage
	Usage              Usage
}

// A Phase is one step of the scenario, such as a kill or a restart.
type Phase struct {
	Name        string
	Convergence time.Duration // time from the end of the step until membership converged
}

// Violations describes each guarantee that the run violated. It returns nil if
// the run passed.
func (r *Report) Violations() []string {
	var violations []string
	for _, p := range []struct {
		count uint64
		what  string
	}{
		{r.FailedGets, "Gets failed"},
		{r.FailedSets, "Sets or Deletes failed"},
		{r.FailedCalls, "other calls failed"},
		{r.Reloads, "keys were loaded again"},
		{r.Lost, "calls found an acknowledged write missing"},
		{r.Stale, "reads returned a value older than an acknowledged write"},
		{r.Wrong, "reads returned a value that was never written"},
	} {
		if p.count > 0 {
			violations = append(violations, fmt.Sprint(p.count, " ", p.what))
		}
	}
	return slices.Concat(violations, r.Coverage.badSpikes(), r.Usage.growth())
}

// A run holds the parent process's state during a call to Run.
type run struct {
	options   Options
	log       *slog.Logger // writes the phases to the parent's log file
	board     *scoreboard
	processes []*process
	startTime time.Time
	phases    []Phase
	samples   []sample
	spikes    []spikeDelays

	mu    sync.Mutex
	phase string // name of the current phase; guarded by mu
}

// Run starts a cluster and runs the fault scenario against it. It returns an
// error if the scenario could not be completed. Violated guarantees are not
// errors; see [Report.Violations].
//
// Each process writes a file *.log in options.Dir. Sorting the lines of all these
// files merges them in the order of time.
func Run(ctx context.Context, options Options) (*Report, error) {
	if options.Soak > 0 && runtime.GOOS != "linux" {
		return nil, errors.New("a soak run requires Linux")
	}
	board, err := openScoreboard(options.Dir)
	if err != nil {
		return nil, err
	}
	logFile, err := os.Create(filepath.Join(options.Dir, "parent.log"))
	if err != nil {
		return nil, err
	}
	defer logFile.Close()
	r := &run{options: options, log: newLogger(logFile, "parent"), board: board, startTime: time.Now()}
	addrs, release, err := loopback.Reserve(maxPeers)
	if err != nil {
		return nil, err
	}
	defer release()
	for i, addr := range addrs {
		r.processes = append(r.processes, &process{number: i, addr: addr, board: r.board, stats: &r.board.peers[i]})
	}
	defer func() {
		for _, p := range r.processes {
			p.kill()
		}
	}()
	tl := r.newTimeline()
	err = r.runScenario(ctx)
	tl.stop()
	return r.report(), err
}

// basePeers is the size of the cluster until the final phase adds more peers.
const basePeers = 5

// runScenario starts the cluster, runs the selected scenario and stops the cluster.
func (r *run) runScenario(ctx context.Context) error {
	all := r.processes[:basePeers]
	r.board.idle.Store(true)
	if err := r.runPhase(ctx, "start five peers", func() error { return r.startAll(all) }); err != nil {
		return err
	}
	if r.options.Soak >= MinGrowthCheck {
		if err := r.age(ctx); err != nil {
			return err
		}
	}
	r.board.idle.Store(false)
	if err := r.warm(ctx); err != nil {
		return err
	}
	scenario := r.runFaults
	if r.options.Soak > 0 {
		scenario = r.runSoak
	}
	if err := scenario(ctx); err != nil {
		return err
	}
	r.board.idle.Store(true)
	for _, p := range r.processes {
		if err := p.leave(); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// runFaults injects each fault in turn, with a period of steady load between
// faults.
func (r *run) runFaults(ctx context.Context) error {
	all := r.processes[:basePeers]
	steady := 2 * time.Second
	stops := []time.Duration{200 * time.Millisecond, time.Second, 3 * time.Second, 10 * time.Second}
	leavers := all
	if r.options.Short {
		steady = 300 * time.Millisecond
		stops = []time.Duration{200 * time.Millisecond, 3 * time.Second}
		leavers = all[:2]
	}
	two := []*process{all[0], all[3]}
	type step struct {
		name string
		do   func() error
	}
	steps := []step{
		{"kill -9 one peer", func() error { all[1].kill(); return nil }},
		{"restart one peer", func() error { return r.start(all[1]) }},
	}
	for _, length := range stops {
		steps = append(steps, step{fmt.Sprintf("SIGSTOP for %v", length), func() error {
			if err := all[2].pause(); err != nil {
				return err
			}
			sleep(ctx, length)
			return all[2].resume()
		}})
	}
	for _, p := range leavers {
		steps = append(steps, step{fmt.Sprintf("peer %d leaves", p.number), p.leave},
			step{fmt.Sprintf("peer %d rejoins", p.number), func() error { return r.start(p) }})
	}
	steps = append(steps,
		step{"kill -9 two peers", func() error {
			if r.options.Linearizable {
				two = r.leaderAndFollower()
			}
			two[0].kill()
			two[1].kill()
			return nil
		}},
		step{"restart two peers", func() error { return r.startAll(two) }},
		step{"add three peers", func() error { return r.startAll(r.processes[basePeers:]) }})
	for _, s := range steps {
		r.setPhase("steady")
		sleep(ctx, steady)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err := r.runPhase(ctx, s.name, s.do); err != nil {
			return err
		}
	}
	r.setPhase("steady")
	sleep(ctx, steady)
	return nil
}

// leaderAndFollower returns the Raft leader and another peer.
// During an election, it returns a voter in place of the leader.
func (r *run) leaderAndFollower() []*process {
	byRole := slices.Clone(r.processes[:basePeers])
	for _, role := range []uint64{roleVoter, roleLeader} {
		var match, rest []*process
		for _, p := range byRole {
			if p.stats.role.Load() == role {
				match = append(match, p)
			} else {
				rest = append(rest, p)
			}
		}
		byRole = append(match, rest...)
	}
	return []*process{byRole[0], byRole[len(byRole)-1]}
}

// setPhase sets the phase name shown in the timeline.
func (r *run) setPhase(phase string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.phase = phase
	r.log.Info("phase began", "phase", phase)
}

// runPhase calls do, waits for membership to converge, and records how long
// convergence took.
func (r *run) runPhase(ctx context.Context, name string, do func() error) error {
	r.setPhase(name)
	if err := do(); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	start := time.Now()
	if err := r.waitConverged(ctx); err != nil {
		return err
	}
	r.phases = append(r.phases, Phase{Name: name, Convergence: time.Since(start)})
	return nil
}

func (r *run) startAll(processes []*process) error {
	for _, p := range processes {
		if err := r.start(p); err != nil {
			return err
		}
	}
	return nil
}

// warm waits until every key has been loaded, and then allows time for the
// values to be replicated.
func (r *run) warm(ctx context.Context) error {
	r.setPhase("warm-up")
	for {
		cold := 0
		for i := range r.board.loads {
			if r.board.loads[i].Load() == 0 {
				cold++
			}
		}
		if cold == 0 {
			break
		}
		sleep(ctx, 10*time.Millisecond)
		if ctx.Err() != nil {
			return fmt.Errorf("%d keys were never loaded: %w", cold, ctx.Err())
		}
	}
	sleep(ctx, 200*time.Millisecond)
	return nil
}

// report returns the totals over all peers.
func (r *run) report() *Report {
	report := r.board.counts().report
	report.Phases = r.phases
	report.Coverage = r.board.coverage(r.spikes)
	report.Usage.samples = r.samples
	for res := range resources {
		report.Usage.peak[res] = res.scale(r.board.peak[res].Load())
	}
	return &report
}
