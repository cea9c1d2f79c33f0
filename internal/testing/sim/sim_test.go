package sim_test

import (
	"flag"
	"fmt"
	"maps"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/sim"
)

var (
	seeds = flag.Int("sim.seeds", 0, "number of seeds to run (default 8, or 200 with PEERCACHE_TESTS=scale)")
	first = flag.Uint64("sim.first", 1, "first seed to run")
	seed  = flag.Uint64("sim.seed", 0, "run only this seed and report failures in full")
	times = flag.Int("sim.times", 1, "number of times to run the seed given by -sim.seed")
	stop  = flag.Bool("sim.stop", false, "stop after the first failing seed")
	plan  = flag.String("sim.plan", "", "plan to use for every script (default: selected by the seed)")
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(200) // Runs have a small live heap but allocate heavily.
	goleak.VerifyTestMain(m)
}

func script(seed uint64) *sim.Script {
	if *plan != "" {
		return sim.NewScriptOf(seed, *plan)
	}
	return sim.NewScript(seed)
}

// run executes the script for seed in a synctest bubble and fails the test if
// there are violations.
func run(t *testing.T, seed uint64, allKeys bool) *sim.Result {
	var result *sim.Result
	s := script(seed)
	synctest.Test(t, func(*testing.T) { result = sim.Run(s) })
	if s.Plan == "lease-aside" {
		t.Logf("%d leased hits on the member that stepped aside", result.AsideHits)
		if result.AsideHits == 0 {
			t.Error("no read was served under a short lease")
		}
	}
	violations := result.Check()
	if len(violations) == 0 {
		return result
	}
	rerun := fmt.Sprintf("go test ./internal/testing/sim -run TestSeeds -sim.seed=%d -sim.times=20", seed)
	if *plan != "" {
		rerun += " -sim.plan=" + *plan
	}
	t.Errorf("%s\nto reproduce: %s", result.Report(violations, allKeys), rerun)
	return result
}

// A leaseTally counts the runs and leased hits of each plan.
type leaseTally struct {
	mu         sync.Mutex
	runs, hits map[string]int64 // by plan
}

func (l *leaseTally) add(r *sim.Result) {
	if strings.HasPrefix(r.Script.Plan, "linear") { // Linearizable caches have no near copies.
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.runs[r.Script.Plan]++
	l.hits[r.Script.Plan] += r.LeasedHits
}

// check fails the test if no read was served from a leased copy, either in the
// whole test or in a plan with enough runs to rule out chance.
func (l *leaseTally) check(t *testing.T) {
	const enoughRuns, enoughRunsOfPlan = 5, 10
	var runs, hits int64
	for _, plan := range slices.Sorted(maps.Keys(l.runs)) {
		t.Logf("plan %s: %d leased hits in %d runs", plan, l.hits[plan], l.runs[plan])
		// Most values of the plan "tiny" are too large for its near caches.
		if l.runs[plan] >= enoughRunsOfPlan && l.hits[plan] == 0 && plan != "tiny" {
			t.Errorf("plan %s served no read from a leased copy", plan)
		}
		runs += l.runs[plan]
		hits += l.hits[plan]
	}
	if runs >= enoughRuns && hits == 0 {
		t.Error("no run served a read from a leased copy")
	}
}

// TestSeeds runs the scripts for a range of seeds and checks their results.
func TestSeeds(t *testing.T) {
	if *seed != 0 {
		t.Log(script(*seed))
		for range *times {
			run(t, *seed, true)
			if t.Failed() {
				return
			}
		}
		return
	}
	count := *seeds
	if count == 0 {
		if *plan == "" {
			long.Medium(t)
		}
		count = 8
		if long.FullScale() {
			count = 200
		}
	}
	tally := &leaseTally{runs: make(map[string]int64), hits: make(map[string]int64)}
	t.Cleanup(func() { tally.check(t) })
	var failed atomic.Bool
	for i := range uint64(count) {
		t.Run(fmt.Sprint(*first+i), func(t *testing.T) {
			t.Parallel()
			if *stop && failed.Load() {
				t.Skip("another seed has failed")
			}
			defer func() {
				if t.Failed() {
					failed.Store(true)
				}
			}()
			tally.add(run(t, *first+i, false))
		})
	}
}
