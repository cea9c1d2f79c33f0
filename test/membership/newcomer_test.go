package membership

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestNewcomerReceivesItsShareOfWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const members = 6
		c := peercachetest.NewCluster(t, members)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{})[0]
		clustertest.WaitGracePeriod(c)
		newcomer := c.Start(members)
		c.WaitAgree()
		var received, share int
		for i := range 400 {
			key := fmt.Sprint(i)
			// A member stores every tombstone that it receives, but not every value.
			require.NoError(t, cache.Delete(t.Context(), key))
			if _, ok := clustertest.InternalsOf(newcomer).Peek("things", key); ok {
				received++
			}
			if slices.Contains(newcomer.Owners("things", key), newcomer.Self()) {
				share++
			}
			time.Sleep(100 * time.Microsecond)
		}
		require.LessOrEqual(t, received, 2*share)
	})
}
