package front_test

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest"
)

func TestStatusPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		server := startFronts(t, c)[1]
		web := &http.Client{Transport: &http.Transport{DialContext: c.Network.Host("192.168.0.1").DialContext}}
		defer web.CloseIdleConnections()
		get := func(accept, path string) (*http.Response, *bufio.Reader) {
			req, err := http.NewRequestWithContext(t.Context(), "GET", "http://"+c.Host(1)+":"+port+path, nil)
			require.NoError(t, err)
			req.Header.Set("Accept", accept)
			reply, err := web.Do(req)
			require.NoError(t, err)
			t.Cleanup(func() { reply.Body.Close() })
			return reply, bufio.NewReader(reply.Body)
		}
		for accept, part := range map[string]string{
			"text/html,*/*":    "3 members, routing tables consistent",
			"application/json": `"name":"node-2"`,
			"*/*":              "GET, PUT, DELETE /v1/keys/{key}",
		} {
			_, body := get(accept, "/")
			text, err := io.ReadAll(body)
			require.NoError(t, err)
			require.True(t, strings.Contains(string(text), part), accept)
		}

		// A browser that is streaming live status updates must not delay
		// Shutdown.
		reply, live := get("text/event-stream", "/?live")
		require.Equal(t, "text/event-stream", reply.Header.Get("Content-Type"))
		_, err := live.ReadString('\n')
		require.NoError(t, err)
		go io.Copy(io.Discard, live)
		time.Sleep(time.Second)
		start := time.Now()
		require.NoError(t, server.Shutdown(context.Background()))
		require.Less(t, time.Since(start), 2*time.Second)
	})
}
