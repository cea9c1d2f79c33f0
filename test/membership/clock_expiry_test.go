package membership

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestClockStepDoesNotAffectExpiry checks that stepping a member's wall clock
// does not change when replicated entries expire, both before and after its
// peers have measured the new offset.
func TestClockStepDoesNotAffectExpiry(t *testing.T) {
	long.Test(t)
	const ttl = 5 * time.Minute
	for _, stepped := range []int{0, 1} {
		for _, step := range []time.Duration{-9 * time.Minute, -time.Hour, 9 * time.Minute, time.Hour} {
			// The clock is corrected after this long, or never if the duration
			// is 0.
			for _, long := range []time.Duration{0, 50 * time.Millisecond, skewDetectionTime} {
				t.Run(fmt.Sprint("node ", stepped, " by ", step, " for ", long), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						c := peercachetest.NewCluster(t, 2)
						c.Network.DelayAll(200 * time.Microsecond)
						all := clustertest.NewCaches(t, c, peercache.Options[string]{})
						key := clustertest.KeyOf(c, 0, 1)
						time.Sleep(3 * time.Second)
						clustertest.SetClock(c, stepped, step)
						if long > 0 {
							time.Sleep(long)
							clustertest.SetClock(c, stepped, 0)
							c.WaitAgree()
						}
						require.NoError(t, all[0].Set(t.Context(), key, "value", peercache.WithTTL(ttl)))
						c.Kill(0)
						clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
						value, held, err := all[1].Lookup(t.Context(), key)
						require.NoError(t, err)
						require.True(t, held)
						require.Equal(t, "value", value)

						time.Sleep(ttl)
						_, held, err = all[1].Lookup(t.Context(), key)
						require.NoError(t, err)
						require.False(t, held, "the entry should expire after its TTL")
					})
				})
			}
		}
	}
}
