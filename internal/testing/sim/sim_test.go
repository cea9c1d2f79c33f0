package sim_test

import (
	"flag"
	"fmt"
	"runtime/debug"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/sim"
)

var (
	seeds = flag.Int("sim.seeds", 0, "number of seeds to run (default 8, or 200 with PEERCACHE_TESTS=all)")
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
func run(t *testing.T, seed uint64, allKeys bool) {
	var result *sim.Result
	s := script(seed)
	synctest.Test(t, func(*testing.T) { result = sim.Run(s) })
	violations := result.Check()
	if len(violations) == 0 {
		return
	}
	rerun := fmt.Sprintf("go test ./internal/testing/sim -run TestSeeds -sim.seed=%d -sim.times=20", seed)
	if *plan != "" {
		rerun += " -sim.plan=" + *plan
	}
	t.Errorf("%s\nto reproduce: %s", result.Report(violations, allKeys), rerun)
}

// TestSeeds runs the scripts for a range of seeds and checks their results.
func TestSeeds(t *testing.T) {
	if *seed != 0 {
		t.Log(script(*seed))
		for range *times {
			if run(t, *seed, true); t.Failed() {
				return
			}
		}
		return
	}
	count := *seeds
	if count == 0 {
		count = 8
		if long.All() {
			count = 200
		}
	}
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
			run(t, *first+i, false)
		})
	}
}
