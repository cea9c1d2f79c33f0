package front_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

func TestPipelinedUpdatesOverlap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const roundTrip = 10 * time.Millisecond
		c := peercachetest.NewCluster(t, 5)
		startFronts(t, c)
		for i := range c.Nodes {
			for k := range c.Nodes {
				c.Network.Delay(c.Host(i), c.Host(k), roundTrip/2)
			}
		}
		clustertest.WaitGracePeriod(c)
		conn := dial(t, c, 0)
		for _, step := range [][2]string{
			{"SET key%d 1", "+OK"},
			{"INCR key%d", ":2"},
			{"EXPIRE key%d 100", ":1"},
			{"DECRBY key%d 5", ":-3"},
			{"DEL key%d", ":1"},
			{"UNLINK key%d", ":0"},
		} {
			var requests []string
			for i := range 16 {
				requests = append(requests, fmt.Sprintf(step[0], i))
			}
			start := time.Now()
			requireReply(t, conn, strings.Repeat(step[1]+"|", 15)+step[1], "%s", strings.Join(requests, "\r\n"))
			t.Log(step[0], time.Since(start))
			require.LessOrEqual(t, time.Since(start), roundTrip*9/2, step[0])
		}
	})
}

// Expiry changes of large values leave the group, and must keep their place in the order.
func TestPipelinedUpdatesOfLargeValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		servers := startFronts(t, c)
		large := front.Item{Value: make([]byte, 100_000)}
		require.NoError(t, servers[0].Cache.SetMany(t.Context(), map[string]front.Item{"a": large, "b": large}))
		requireReply(t, dial(t, c, 0), ":1|:1|:1|:1|:0|:1|:1|:-1|:50", "%s", strings.Join([]string{
			"EXPIRE a 100", "EXPIRE b 50", "INCR n", "PERSIST a", "PERSIST a", "EXPIRE n 0", "INCR n", "TTL a", "TTL b",
		}, "\r\n"))
	})
}
