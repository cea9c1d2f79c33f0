package front_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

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
