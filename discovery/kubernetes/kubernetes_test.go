package kubernetes

import (
	"context"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// withFakeAPI runs test in virtual time against a Service with one pod. The
// tests set environment variables, so they cannot run in parallel.
func withFakeAPI(t *testing.T, test func(t *testing.T, api *fakeAPI)) {
	synctest.Test(t, func(t *testing.T) {
		api := newFakeAPI(t, "10.96.0.1")
		api.put("a", "10.0.0.1")
		test(t, api)
	})
}

// requireAddrs checks the result of Discover once all goroutines are idle.
func requireAddrs(t *testing.T, w *Watcher, want ...string) {
	t.Helper()
	synctest.Wait()
	got, err := w.Discover(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, got)
}

// discoverErr returns the error of Discover once all goroutines are idle.
func discoverErr(t *testing.T, w *Watcher) error {
	t.Helper()
	synctest.Wait()
	_, err := w.Discover(t.Context())
	require.Error(t, err)
	return err
}

// longestBackoff is the longest delay between two attempts, including jitter.
const longestBackoff = maxBackoff * 3 / 2

func TestFollowsChangesWithoutPolling(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		w := api.watch(Config{})
		addrs, err := w.Discover(t.Context()) // waits for the first list
		require.NoError(t, err)
		require.Equal(t, []string{"10.0.0.1:7600"}, addrs)
		addrs[0] = "owned by the caller"
		requireAddrs(t, w, "10.0.0.1:7600")

		api.emit(eventAdded, "b", sliceOf(IPv4, "10.0.0.3", tcp("cache", 7600)))
		requireAddrs(t, w, "10.0.0.1:7600", "10.0.0.3:7600")
		time.Sleep(2 * time.Minute)
		api.put("a", "10.0.0.2")
		requireAddrs(t, w, "10.0.0.2:7600", "10.0.0.3:7600")
		api.emit(eventDeleted, "b", endpointSlice{})
		requireAddrs(t, w, "10.0.0.2:7600")
		api.put("a", "")
		requireAddrs(t, w)
		api.emit(eventDeleted, "a", endpointSlice{})
		require.ErrorContains(t, discoverErr(t, w), "kubernetes: Service shop/cache: no EndpointSlices found")
		require.Equal(t, 2, api.requestCount())
	})
}

func TestChangeBetweenListAndWatch(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		api.setIntercept(func(_ http.ResponseWriter, r *http.Request) bool {
			if isWatch(r) {
				api.put("a", "10.0.0.2")
			}
			return false
		})
		requireAddrs(t, api.watch(Config{}), "10.0.0.2:7600")
	})
}

func TestDefaultIPFamily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := newFakeAPI(t, "fd00:96::1")
		api.put("a", "10.0.0.1")
		api.emit(eventAdded, "b", sliceOf(IPv6, "fd00::1", tcp("cache", 7600)))
		requireAddrs(t, api.watch(Config{}), "[fd00::1]:7600")
		requireAddrs(t, api.watch(Config{IPFamily: IPv4}), "10.0.0.1:7600")
	})
}

func TestWatchTimeoutsAndTokenRotationCauseNoError(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		w := api.watch(Config{})
		for i := range 3600 {
			requireAddrs(t, w, "10.0.0.1:7600")
			if i == 1000 {
				api.rotateToken("second")
			}
			time.Sleep(time.Second)
		}
		require.Greater(t, api.requestCount(), 2*7)
		require.Less(t, api.requestCount(), 2*26)
		require.LessOrEqual(t, api.nw.Open(), 1)
	})
}

func TestRestartWithNewCA(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		w := api.watch(Config{})
		requireAddrs(t, w, "10.0.0.1:7600")
		api.server.Close()
		time.Sleep(10 * time.Minute)
		require.ErrorContains(t, discoverErr(t, w), "connection refused")
		api.emit(eventDeleted, "a", endpointSlice{})
		api.put("b", "10.0.0.2")
		api.start()
		time.Sleep(longestBackoff)
		requireAddrs(t, w, "10.0.0.2:7600")
	})
}

// The server keeps each stream open, so the Watcher has to end the watch.
func TestBrokenWatchIsReplaced(t *testing.T) {
	for name, tt := range map[string]struct {
		stream string
		within time.Duration
	}{
		"expired": {`{"type": "ERROR", "object": {"kind": "Status", "code": 410, "reason": "Expired"}}`, time.Second},
		"garbage": {`<html>`, time.Second},
		"stalled": {`{"type": "BOOKMARK", "object": {}}`, watchTimeout*3/2 + requestTimeout + time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
				api.setIntercept(func(w http.ResponseWriter, r *http.Request) bool {
					if !isWatch(r) {
						return false
					}
					api.setIntercept(nil)
					api.put("a", "10.0.0.2")
					io.WriteString(w, tt.stream)
					http.NewResponseController(w).Flush()
					<-r.Context().Done()
					return true
				})
				w := api.watch(Config{})
				requireAddrs(t, w, "10.0.0.1:7600")
				time.Sleep(tt.within)
				requireAddrs(t, w, "10.0.0.2:7600")
			})
		})
	}
}

func TestSilentlyDeadConnection(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		w := api.watch(Config{})
		requireAddrs(t, w, "10.0.0.1:7600")
		api.nw.Host(api.host).Vanish()
		api.put("a", "10.0.0.2")
		time.Sleep(pingInterval + pingTimeout + time.Second + requestTimeout)
		require.ErrorContains(t, discoverErr(t, w), "no response from the API server at 10.96.0.1:443")
		api.nw.Host(api.host).Restart()
		api.start()
		time.Sleep(requestTimeout + longestBackoff)
		requireAddrs(t, w, "10.0.0.2:7600")
	})
}

func TestForbiddenNamesTheRule(t *testing.T) {
	for _, verb := range []string{"list", "watch"} {
		t.Run(verb, func(t *testing.T) {
			withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
				api.setIntercept(func(w http.ResponseWriter, r *http.Request) bool {
					if isWatch(r) != (verb == "watch") {
						return false
					}
					time.Sleep(time.Second)
					http.Error(w, `{"message": "access denied"}`, http.StatusForbidden)
					return true
				})
				w := api.watch(Config{})
				for range 100 { // A node logs the error again whenever its text changes.
					require.EqualError(t, discoverErr(t, w), "kubernetes: Service shop/cache: "+verb+
						" EndpointSlices: status 403: access denied; bind the pod's service account to a Role in "+
						`namespace "shop" with the rule `+
						"{apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}")
					time.Sleep(500 * time.Millisecond)
				}
				api.setIntercept(nil)
				time.Sleep(time.Second + longestBackoff)
				requireAddrs(t, w, "10.0.0.1:7600")
			})
		})
	}
}

func TestBackoff(t *testing.T) {
	long.Medium(t)
	for name, tt := range map[string]struct {
		handler     func(w http.ResponseWriter)
		maxRequests int // in ten minutes
	}{
		"server error":       {func(w http.ResponseWriter) { w.WriteHeader(http.StatusBadGateway) }, 90},
		"watch ends at once": {func(w http.ResponseWriter) { io.WriteString(w, "{}") }, 2 * 90},
		"Retry-After": {func(w http.ResponseWriter) {
			w.Header().Set("Retry-After", "50")
			w.WriteHeader(http.StatusTooManyRequests)
		}, 12},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
				api.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool {
					tt.handler(w)
					return true
				})
				api.watch(Config{})
				time.Sleep(10 * time.Minute)
				require.Greater(t, api.requestCount(), 5)
				require.LessOrEqual(t, api.requestCount(), tt.maxRequests)
			})
		})
	}
}

func TestBackoffIsResetByWorkingWatch(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		w := api.watch(Config{})
		for range 10 {
			synctest.Sleep(maxBackoff)
			before := api.requestCount()
			api.nw.Reset("pod", api.host)
			time.Sleep(minBackoff * 3 / 2)
			requireAddrs(t, w, "10.0.0.1:7600")
			require.Equal(t, before+2, api.requestCount())
		}
	})
}

func TestUntrustedServerGetsNoRequest(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		ca, err := os.ReadFile(filepath.Join(api.dir, "ca.crt"))
		require.NoError(t, err)
		synctest.Wait()
		api.server.Close()
		api.start()
		writeFile(t, api.dir, "ca.crt", string(ca))
		require.ErrorContains(t, discoverErr(t, api.watch(Config{})), "unknown authority")
		require.Zero(t, api.requestCount())
	})
}

func TestClose(t *testing.T) {
	for name, prepare := range map[string]func(api *fakeAPI){
		"watching":    func(*fakeAPI) {},
		"dialing":     func(api *fakeAPI) { api.nw.Cut("pod", api.host) },
		"backing off": func(api *fakeAPI) { api.nw.Refuse(api.host, true) },
		"listing": func(api *fakeAPI) {
			api.setIntercept(func(_ http.ResponseWriter, r *http.Request) bool {
				<-r.Context().Done()
				return true
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
				prepare(api)
				w := api.watch(Config{})
				go w.Discover(context.Background()) // The bubble fails if this call never returns.
				synctest.Wait()
				start := time.Now()
				require.NoError(t, w.Close())
				require.NoError(t, w.Close())
				require.ErrorIs(t, discoverErr(t, w), ErrClosed)
				require.Zero(t, time.Since(start))
				require.Zero(t, api.nw.Open())
			})
		})
	}
}

func TestDiscoverHonorsContext(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		api.nw.Cut("pod", api.host)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := api.watch(Config{}).Discover(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "no response from the API server at 10.96.0.1:443")
	})
}

func TestNodesFormCluster(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		ips := []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}
		api.put("a", "")
		var nodes []*peercache.Node
		for _, ip := range ips {
			cfg := peercache.Config{Discover: api.watch(Config{}).Discover}
			nodes = append(nodes, clustertest.StartNode(t, clustertest.ListenAt(t, api.nw, ip+":7600", cfg)))
		}
		api.put("a", strings.Join(ips, " "))
		clustertest.WaitAgreed(t, nodes...)
	})
}

func TestInvalidConfig(t *testing.T) {
	_, err := Watch(Config{Service: "cache.shop:7600", Namespace: "../x", Port: "65536", IPFamily: "ipv6"})
	require.EqualError(t, err, "kubernetes: invalid configuration: "+
		`Service: "cache.shop:7600" is not the name of a Service, without a namespace or port; `+
		`Namespace: "../x" is not the name of a namespace; `+
		`Port: "65536" is neither a port name nor a number from 1 to 65535; `+
		`IPFamily: "ipv6" is neither "IPv4" nor "IPv6"`)
	_, err = Watch(Config{})
	require.ErrorContains(t, err, "Service: not set")
	for port, valid := range map[string]bool{"": true, "h2": true, "65535": true, "0": false, ":80": false} {
		require.Equal(t, valid, (&Config{Service: "cache", Port: port}).validate() == nil, port)
	}
}

func TestInvalidEnvironment(t *testing.T) {
	withFakeAPI(t, func(t *testing.T, api *fakeAPI) {
		cfg := Config{Service: "cache", ServiceAccountDir: api.dir}
		require.NoError(t, os.Remove(filepath.Join(api.dir, "namespace")))
		_, err := Watch(cfg)
		require.ErrorIs(t, err, os.ErrNotExist)
		require.ErrorContains(t, err, "automountServiceAccountToken")
		requireAddrs(t, api.watch(Config{Namespace: "shop"}), "10.0.0.1:7600")

		writeFile(t, api.dir, "ca.crt", "text")
		_, err = Watch(cfg)
		require.ErrorContains(t, err, "ca.crt contains no PEM certificate")
		writeFile(t, api.dir, "token", "\n")
		_, err = Watch(cfg)
		require.ErrorContains(t, err, "token is empty")
		t.Setenv("KUBERNETES_SERVICE_HOST", "")
		_, err = Watch(cfg)
		require.ErrorIs(t, err, ErrNotInCluster)
	})
}
