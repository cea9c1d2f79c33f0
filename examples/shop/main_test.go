package main

import (
	"os"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/ulule/limiter/v3/drivers/store/tests"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-http") { // The demonstration has started this process.
		main()
		return
	}
	m.Run()
}

func TestKillAndRollingRestart(t *testing.T) {
	long.Test(t)
	require.NoError(t, runDemo(t.Context()))
}

// TestLimitStore runs the limiter's own tests on a primary, a replica and a third member.
func TestLimitStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, node := range peercachetest.NewCluster(t, 3).Nodes {
			cache, err := peercache.New(node, "limits", peercache.Options[int64]{})
			require.NoError(t, err)
			require.NoError(t, cache.Clear(t.Context()))
			tests.TestStoreSequentialAccess(t, limitStore{cache})
			tests.TestStoreConcurrentAccess(t, limitStore{cache})
			count, err := cache.Get(t.Context(), "foo")
			require.NoError(t, err)
			require.EqualValues(t, 500*500, count)
		}
	})
}
