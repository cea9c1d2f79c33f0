package front_test

import (
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

func TestStatusPageHidesKeysOfOtherCaches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		ctx := t.Context()
		served := startFronts(t, c, func(s *front.Server) { s.Status.Keys = true })[0].Cache
		sessions := clustertest.NewStore(t, c.Nodes[1], "sessions")
		require.NoError(t, served.Set(ctx, "own-key", front.Item{}))
		require.NoError(t, sessions.Set(ctx, "s3cr3t", "v"))
		c.Nodes[0].Report(ctx, report.Options{}) // starts tracking hot keys
		for range 3000 {
			served.Get(ctx, "own-key")
			sessions.Get(ctx, "s3cr3t")
		}
		for _, path := range []string{"/?html", "/?json"} {
			_, _, text := httpRequest(t, c, 0, "GET", path, "")
			require.Contains(t, text, "own-key")
			require.NotContains(t, text, "s3cr3t")
		}
		for query, want := range map[string]int{
			"cache=" + served.Name():          http.StatusOK,
			"cache=" + served.Name() + "/db1": http.StatusOK,
			"cache=sessions":                  http.StatusForbidden,
			"cache=sessions&json":             http.StatusForbidden,
			"cache=sessions&live":             http.StatusForbidden,
		} {
			status, _, _ := httpRequest(t, c, 0, "GET", "/?key=s3cr3t&"+query, "")
			require.Equal(t, want, status, query)
		}
	})
}
