package recipes

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/ratelimit"
)

// limitOnAll starts three processes that together admit 6 requests a minute.
func limitOnAll(t *testing.T) (*peercachetest.Cluster, []http.Handler) {
	cluster := peercachetest.NewCluster(t, 3)
	var processes []http.Handler
	for _, node := range cluster.Nodes {
		limiter, err := ratelimit.New(node, "requests", 6, time.Minute)
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, limiter.Close()) })
		processes = append(processes, Limit(limiter, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
	}
	return cluster, processes
}

func getFrom(h http.Handler, remoteAddr string) *httptest.ResponseRecorder {
	r := httptest.NewRequest("GET", "/", nil)
	r.RemoteAddr = remoteAddr
	return serve(h, r)
}

func TestReplicasShareTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, processes := limitOnAll(t)
		// Each format gives different addresses of one client.
		for _, format := range []string{"192.0.2.1:100%d", "[::ffff:192.0.2.2]:100%d", "[2001:db8::%d]:1000"} {
			for i := range 6 {
				assert.Equal(t, http.StatusOK, getFrom(processes[i%3], fmt.Sprintf(format, i)).Code)
			}
			time.Sleep(1500 * time.Millisecond)
			client := fmt.Sprintf(format, 6)
			w := getFrom(processes[0], client)
			require.Equal(t, http.StatusTooManyRequests, w.Code)
			for _, other := range []string{"192.0.2.3:1", "[::ffff:192.0.2.4]:1", "[2001:db8:1::]:1"} {
				assert.Equal(t, http.StatusOK, getFrom(processes[0], other).Code)
			}

			seconds, err := strconv.Atoi(w.Header().Get("Retry-After"))
			require.NoError(t, err)
			time.Sleep(time.Duration(seconds-1) * time.Second)
			assert.Equal(t, http.StatusTooManyRequests, getFrom(processes[1], client).Code)
			time.Sleep(time.Second)
			assert.Equal(t, http.StatusOK, getFrom(processes[1], client).Code)
		}
	})
}

func TestCrashDoesNotStallLimitedRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, processes := limitOnAll(t)
		cluster.Vanish(2)
		for i := range 20 {
			start := time.Now()
			assert.Equal(t, http.StatusOK, getFrom(processes[0], fmt.Sprintf("192.0.2.%d:1", i)).Code)
			assert.LessOrEqual(t, time.Since(start), 250*time.Millisecond)
		}
	})
}
