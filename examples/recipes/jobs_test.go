package recipes

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/jonboulle/clockwork"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
)

// A badClock is the clock of one process's scheduler.
type badClock struct {
	clockwork.Clock
	skew  time.Duration // added to the time of day
	delay time.Duration // added to every timer, as by a pause
	zone  int           // seconds east of UTC
}

func (c badClock) Now() time.Time { return time.Now().Add(c.skew).In(time.FixedZone("", c.zone)) }

func (c badClock) AfterFunc(d time.Duration, f func()) clockwork.Timer {
	return c.Clock.AfterFunc(d+c.delay, f)
}

// startJob schedules a job that takes no time on a process for each clock. It
// returns at 00:01:30 UTC, with the number of the job's runs.
func startJob(t *testing.T, crontab string, clocks ...badClock) (*peercachetest.Cluster, *atomic.Int32) {
	start := time.Now().Add(90 * time.Second)
	cluster := peercachetest.NewCluster(t, len(clocks), func(_ int, c *peercache.Config) {
		c.Consensus = consensus.New(consensus.Options{MinMembers: 2})
	})
	time.Sleep(time.Until(start))
	runs := new(atomic.Int32)
	for i, clock := range clocks {
		clock.Clock = clockwork.NewRealClock()
		locks, err := lock.New(cluster.Nodes[i], "jobs", 10*time.Second)
		require.NoError(t, err)
		scheduler, err := gocron.NewScheduler(gocron.WithClock(clock), gocron.WithLocation(clock.Now().Location()))
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, scheduler.Shutdown()) })
		jobs := Jobs{Scheduler: scheduler, Locks: locks, Now: clock.Now}
		require.NoError(t, jobs.Add("report", crontab, func(context.Context) error {
			runs.Add(1)
			return nil
		}))
		scheduler.Start()
	}
	return cluster, runs
}

func TestJobRunsOncePerTick(t *testing.T) {
	for name, clocks := range map[string][]badClock{
		"equal clocks":         {{}, {}, {}},
		"small skew":           {{skew: -50 * time.Millisecond}, {}, {skew: 2 * time.Second}},
		"skew over 30 seconds": {{skew: -80 * time.Second}, {skew: -40 * time.Second}, {}},
		"early and late":       {{delay: -time.Millisecond}, {delay: 20 * time.Second}, {delay: 45 * time.Second}},
		"time zones":           {{zone: -3600}, {}, {zone: 45 * 60}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, runs := startJob(t, "*/2 * * * *", clocks...)
				for want := range 3 {
					assert.EqualValues(t, want, runs.Load())
					time.Sleep(2 * time.Minute)
				}
			})
		})
	}
}

func TestJobRunsAfterCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, runs := startJob(t, "* * * * *", badClock{}, badClock{}, badClock{})
		time.Sleep(90*time.Second - 100*time.Millisecond)
		cluster.Kill(0) // just before the second tick
		time.Sleep(90 * time.Second)
		assert.EqualValues(t, 3, runs.Load())
	})
}
