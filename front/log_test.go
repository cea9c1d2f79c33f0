package front_test

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestHangupsAreNotLogged checks that a client that disconnects during a request
// causes no log record.
func TestHangupsAreNotLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.Logger = logs.Logger()
			cfg.Secret = "0123456789abcdef"
		})
		servers := startFronts(t, c, func(s *front.Server) { s.Logger = logs.Logger() })
		before := logs.Matching()
		c.Network.DelayAll(10 * time.Millisecond)
		for _, request := range []string{
			"get a b c\r\n", "set a 0 0 1\r\nv\r\n", "flush_all\r\n",
			encode("GET", "a"), encode("SET", "a", "v"), encode("FLUSHALL"),
			encode("EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"),
			httpHead("GET /a"), httpWithBody("PUT /a", "value"),
		} {
			for _, length := range []int{0, len(request) - 3, len(request)} {
				conn := dial(t, c, 0)
				_, err := io.WriteString(conn, request[:length])
				require.NoError(t, err)
				time.Sleep(time.Millisecond)
				conn.Close()
				time.Sleep(100 * time.Millisecond)
			}
		}
		require.NoError(t, servers[0].Close())
		require.Equal(t, before, logs.Matching())
	})
}
