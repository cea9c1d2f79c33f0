package sim

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestGroupPlans runs the first seeds of every plan in groupPlans.
func TestGroupPlans(t *testing.T) {
	long.Test(t)
	seeds := uint64(1)
	if long.FullScale() {
		seeds = 3
	}
	for _, plan := range GroupPlans() {
		for seed := uint64(1); seed <= seeds; seed++ {
			t.Run(fmt.Sprint(plan, "/", seed), func(t *testing.T) {
				t.Parallel()
				var result *Result
				synctest.Test(t, func(*testing.T) { result = Run(NewScriptOf(seed, plan)) })
				if violations := result.Check(); len(violations) > 0 {
					t.Error(result.Report(violations, false))
				}
			})
		}
	}
}

// TestCheckPermittedLoss checks that a permitted loss excuses only the absence
// of values that were written before it.
func TestCheckPermittedLoss(t *testing.T) {
	for name, c := range map[string]struct {
		lossAt time.Duration // the writes start at 1 s and 3 s, the reads at 5 s and 7 s
		reads  [2]string
		legal  bool
	}{
		"no loss":           {reads: [2]string{"", ""}},
		"absent after loss": {lossAt: 4 * time.Second, reads: [2]string{"", ""}, legal: true},
		"kept after loss":   {lossAt: 4 * time.Second, reads: [2]string{"b", "b"}, legal: true},
		"overwritten value": {lossAt: 4 * time.Second, reads: [2]string{"a", "a"}},
		"value reappears":   {lossAt: 4 * time.Second, reads: [2]string{"", "b"}},
		"loss before write": {lossAt: 2 * time.Second, reads: [2]string{"", ""}},
		"loss after read":   {lossAt: 8 * time.Second, reads: [2]string{"", ""}},
	} {
		t.Run(name, func(t *testing.T) {
			var b historyBuilder
			for _, op := range []*Op{
				b.call(Set, "a"), b.call(Set, "b"), b.call(Lookup, c.reads[0]), b.call(Lookup, c.reads[1]),
			} {
				op.Cache = cacheLinear
			}
			r := &Result{Script: new(Script), History: &b.history}
			if c.lossAt > 0 {
				r.groups.losses = []time.Duration{c.lossAt}
			}
			require.Equal(t, c.legal, len(r.Check()) == 0)
		})
	}
}
