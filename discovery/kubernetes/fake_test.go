package kubernetes

import (
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// A fakeAPI is an API server on an in-memory network. It serves the
// EndpointSlices of the Service "cache" in the namespace "shop".
type fakeAPI struct {
	t       *testing.T
	nw      *peercachetest.Network
	host    string
	dir     string // service account of the client
	server  *http.Server
	changed task.Signal

	mu        sync.Mutex
	token     string
	events    []watchEvent // the resource version is the number of events
	requests  int
	intercept func(w http.ResponseWriter, r *http.Request) (handled bool)
}

// newFakeAPI starts an API server at host, and sets the environment of a pod.
func newFakeAPI(t *testing.T, host string) *fakeAPI {
	f := &fakeAPI{t: t, nw: peercachetest.NewNetwork(), host: host, dir: t.TempDir()}
	t.Setenv("KUBERNETES_SERVICE_HOST", host)
	t.Setenv("KUBERNETES_SERVICE_PORT", "443")
	writeFile(t, f.dir, "namespace", "shop")
	f.rotateToken("first")
	f.start()
	return f
}

// writeFile replaces a file atomically, as the kubelet does.
func writeFile(t *testing.T, dir, name, text string) {
	name = filepath.Join(dir, name)
	require.NoError(t, os.WriteFile(name+".new", []byte(text), 0o600))
	require.NoError(t, os.Rename(name+".new", name))
}

// start starts the server with a certificate from a new CA.
func (f *fakeAPI) start() {
	cert := clustertest.NewAuthority(f.t).Mutual(f.t, f.host).Certificates[0]
	writeFile(f.t, f.dir, "ca.crt",
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Certificate[0]})))
	f.server = clustertest.ServeHTTP(f.t, f.nw, net.JoinHostPort(f.host, "443"), &http.Server{
		Handler:   f,
		TLSConfig: &tls.Config{Certificates: []tls.Certificate{cert}},
		ErrorLog:  log.New(io.Discard, "", 0),
	})
}

// watch starts a Watcher on the host "pod", and closes it when the test ends.
func (f *fakeAPI) watch(cfg Config) *Watcher {
	cfg.Service = "cache"
	cfg.ServiceAccountDir = f.dir
	w, err := watch(cfg, f.nw.Host("pod").DialContext)
	require.NoError(f.t, err)
	f.t.Cleanup(func() { w.Close() })
	return w
}

// rotateToken gives the client a new token and invalidates the previous token.
func (f *fakeAPI) rotateToken(token string) {
	writeFile(f.t, f.dir, "token", token+"\n")
	f.mu.Lock()
	defer f.mu.Unlock()
	f.token = token
}

// put creates or replaces an EndpointSlice with IPv4 addresses and port 7600.
func (f *fakeAPI) put(name, ips string) {
	f.emit(eventModified, name, sliceOf(IPv4, ips, tcp("cache", 7600)))
}

func (f *fakeAPI) emit(eventType, name string, slice endpointSlice) {
	slice.Metadata.Name = name
	f.mu.Lock()
	defer f.mu.Unlock()
	f.events = append(f.events, watchEvent{eventType, slice})
	f.changed.Fire()
}

// setIntercept makes handler see each new request first. It may be nil.
func (f *fakeAPI) setIntercept(handler func(http.ResponseWriter, *http.Request) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.intercept = handler
}

func (f *fakeAPI) requestCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.requests
}

func (f *fakeAPI) history() []watchEvent {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.events
}

func isWatch(r *http.Request) bool { return r.FormValue("watch") == "true" }

func (f *fakeAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	f.requests++
	token := f.token
	intercept := f.intercept
	f.mu.Unlock()
	assert.Equal(f.t, "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices", r.URL.Path)
	assert.Equal(f.t, "kubernetes.io/service-name=cache", r.FormValue("labelSelector"))
	switch {
	case r.Header.Get("Authorization") != "Bearer "+token:
		http.Error(w, `{"message": "Unauthorized"}`, http.StatusUnauthorized)
	case intercept != nil && intercept(w, r):
	case isWatch(r):
		f.serveWatch(w, r)
	default:
		f.serveList(w)
	}
}

func (f *fakeAPI) serveList(w http.ResponseWriter) {
	events := f.history()
	last := make(map[string]watchEvent)
	for _, event := range events {
		last[event.Object.Metadata.Name] = event
	}
	list := endpointSliceList{Metadata: metadata{ResourceVersion: strconv.Itoa(len(events))}}
	for _, event := range last {
		if event.Type != eventDeleted {
			list.Items = append(list.Items, event.Object)
		}
	}
	json.NewEncoder(w).Encode(list)
}

func (f *fakeAPI) serveWatch(w http.ResponseWriter, r *http.Request) {
	next, err := strconv.Atoi(r.FormValue("resourceVersion"))
	assert.NoError(f.t, err)
	seconds, err := strconv.Atoi(r.FormValue("timeoutSeconds"))
	assert.NoError(f.t, err)
	for timeout := time.After(time.Duration(seconds) * time.Second); ; {
		changed := f.changed.Next()
		for events := f.history(); next < len(events); next++ {
			json.NewEncoder(w).Encode(events[next])
		}
		http.NewResponseController(w).Flush()
		select {
		case <-changed:
		case <-timeout:
			return
		case <-r.Context().Done():
			return
		}
	}
}
