package membership

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestThreeNodesConverge(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		for _, n := range c.Nodes {
			require.Len(t, n.Members(), 3)
			require.Len(t, n.Owners("users", "42"), 2)
			require.Equal(t, c.Nodes[0].Owners("users", "42"), n.Owners("users", "42"))
		}
	})
}

func TestThirtyNodesConverge(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 30)
		c.Kill(7)
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
		c.Shutdown(8)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.LeaveDetectionTime)
		c.Start(7)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
	})
}

func TestThirtyNodesStartAtOnce(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0)
		c.StartTogether(clustertest.UpTo(30)...)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
	})
}

func TestDeadPeerIsRemovedWithinThreeSeconds(t *testing.T) {
	long.Test(t)
	ends := map[string]func(*peercachetest.Cluster, int){
		"killed":   (*peercachetest.Cluster).Kill,
		"vanished": (*peercachetest.Cluster).Vanish,
	}
	for name, end := range ends {
		for _, n := range []int{2, 3, 5, 10} {
			t.Run(fmt.Sprint(n, " nodes, ", name), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, n)
					end(c, n/2)
					clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
				})
			})
		}
	}
}

func TestHalfOfTheClusterDiesAtOnce(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 10)
		for i := range 5 {
			c.Vanish(i)
		}
		clustertest.WaitTables(c, clustertest.FailureDetectionTime+2*time.Second, c.Running()...)
	})
}
