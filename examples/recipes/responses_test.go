package recipes

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest"
)

const public = "public, max-age=60"

// cacheOnAll puts the response cache in front of h on three processes.
func cacheOnAll(t *testing.T, h http.HandlerFunc) (*peercachetest.Cluster, []http.Handler) {
	cluster := peercachetest.NewCluster(t, 3)
	var processes []http.Handler
	for _, node := range cluster.Nodes {
		process, err := CacheResponses(node, "pages", h)
		require.NoError(t, err)
		processes = append(processes, process)
	}
	return cluster, processes
}

func get(h http.Handler, url string) *httptest.ResponseRecorder {
	return serve(h, httptest.NewRequest("GET", url, nil))
}

func TestPublicResponseIsShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs atomic.Int32
		_, processes := cacheOnAll(t, func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(100 * time.Millisecond)
			w.Header().Set("Cache-Control", public)
			fmt.Fprint(w, runs.Add(1))
		})
		var wg sync.WaitGroup
		for i := range 12 {
			wg.Go(func() { assert.Equal(t, "1", get(processes[i%3], "/a").Body.String()) })
		}
		wg.Wait()

		time.Sleep(30 * time.Second)
		w := get(processes[1], "/a")
		assert.Equal(t, "1", w.Body.String())
		assert.Equal(t, public, w.Header().Get("Cache-Control"))
		assert.Equal(t, "30", w.Header().Get("Age"))
		assert.Equal(t, "2", get(processes[1], "/a?page=2").Body.String())
		assert.Equal(t, "3", get(processes[1], "http://other.example/a").Body.String())
		for _, name := range []string{"Authorization", "Cookie"} {
			r := httptest.NewRequest("GET", "/a", nil)
			r.Header.Set(name, "secret")
			assert.NotEqual(t, "1", serve(processes[1], r).Body.String(), name)
		}

		time.Sleep(31 * time.Second)
		assert.Equal(t, "6", get(processes[2], "/a").Body.String())
	})
}

// A request with a validator or a range gets the same response as without the cache, whether or
// not the page is cached.
func TestConditionalRequests(t *testing.T) {
	modified := time.Date(1999, 1, 1, 0, 0, 0, 0, time.UTC)
	modifiedSince := func(date string) http.Header { return http.Header{"If-Modified-Since": {date}} }
	for name, c := range map[string]struct {
		request http.Header
		status  int
		runs    int32 // runs of the handler for 20 requests, if the page is public
	}{
		"matching ETag":  {http.Header{"If-None-Match": {`"v2"`}}, http.StatusNotModified, 1},
		"weak ETag":      {http.Header{"If-None-Match": {`"v1", W/"v2"`}}, http.StatusNotModified, 1},
		"outdated ETag":  {http.Header{"If-None-Match": {`"v1"`}}, http.StatusOK, 1},
		"matching date":  {modifiedSince("Fri, 01 Jan 1999 00:00:00 GMT"), http.StatusNotModified, 1},
		"outdated date":  {modifiedSince("Thu, 01 Jan 1998 00:00:00 GMT"), http.StatusOK, 1},
		"range":          {http.Header{"Range": {"bytes=2-4"}}, http.StatusPartialContent, 20},
		"outdated range": {http.Header{"Range": {"bytes=2-4"}, "If-Range": {`"v1"`}}, http.StatusOK, 20},
	} {
		for _, control := range []string{public, "private"} {
			t.Run(name+"/"+control, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					page := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						w.Header().Set("Cache-Control", control)
						w.Header().Set("ETag", `"v2"`)
						http.ServeContent(w, r, "page.txt", modified, strings.NewReader("the whole page"))
					})
					var runs atomic.Int32
					_, processes := cacheOnAll(t, func(w http.ResponseWriter, r *http.Request) {
						runs.Add(1)
						page(w, r)
					})
					r := httptest.NewRequest("GET", "/", nil)
					r.Header = c.request
					want := serve(page, r)
					require.Equal(t, c.status, want.Code)
					check := func(process http.Handler) {
						got := serve(process, r)
						require.Equal(t, want.Code, got.Code)
						require.Equal(t, want.Body.String(), got.Body.String())
						for name, values := range want.Header() {
							require.Equal(t, values, got.Header()[name], name)
						}
					}
					for i := range 20 {
						check(processes[i%3])
					}
					if control == public {
						require.Equal(t, c.runs, runs.Load())
					}
					require.Equal(t, "the whole page", get(processes[0], "/").Body.String())
					check(processes[1])
				})
			})
		}
	}
}

// The cache leaves the validators of a private response to the handler, and repeats no failure.
func TestRevalidationOfUncachedResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs atomic.Int32
		_, processes := cacheOnAll(t, func(w http.ResponseWriter, r *http.Request) {
			runs.Add(1)
			w.Header().Set("Last-Modified", "Fri, 01 Jan 1999 00:00:00 GMT") // The handler ignores dates.
			if r.URL.Path == "/fail" {
				w.WriteHeader(http.StatusInternalServerError)
			}
		})
		revalidate := func(url string) int {
			r := httptest.NewRequest("GET", url, nil)
			r.Header.Set("If-Modified-Since", "Fri, 01 Jan 1999 00:00:00 GMT")
			return serve(processes[0], r).Code
		}
		assert.Equal(t, http.StatusInternalServerError, revalidate("/fail"))
		assert.EqualValues(t, 1, runs.Load())
		assert.Equal(t, http.StatusOK, revalidate("/"))
	})
}

func TestEarlyHintsDoNotHideTheStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, processes := cacheOnAll(t, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusEarlyHints)
			http.Error(w, "failed", http.StatusInternalServerError)
		})
		assert.Equal(t, http.StatusInternalServerError, get(processes[0], "/").Code)
	})
}

// A privateCase is a reason why a response must not be shared.
type privateCase struct {
	method   string
	request  http.Header
	status   int
	response http.Header // replaces headers of a public response
}

func TestPrivateResponseIsNeverShared(t *testing.T) {
	cases := map[string]privateCase{
		"private":          {response: http.Header{"Cache-Control": {"private, max-age=60"}}},
		"no-store":         {response: http.Header{"Cache-Control": {public + ", no-store"}}},
		"second line":      {response: http.Header{"Cache-Control": {public, "private"}}},
		"no Cache-Control": {response: http.Header{"Cache-Control": nil}},
		"max-age=0":        {response: http.Header{"Cache-Control": {"public, max-age=0"}}},
		"Set-Cookie":       {response: http.Header{"Set-Cookie": {"id=1"}}},
		"set-cookie":       {response: http.Header{"set-cookie": {"id=1"}}},
		"Vary":             {response: http.Header{"Vary": {"Caller"}}},
		"403":              {status: http.StatusForbidden},
		"500":              {status: http.StatusInternalServerError},
		"Authorization":    {request: http.Header{"Authorization": {"Bearer secret"}}},
		"Cookie":           {request: http.Header{"Cookie": {"id=1"}}},
		"POST":             {method: "POST"},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, c.test)
		})
	}
}

func (c privateCase) test(t *testing.T) {
	var delay time.Duration
	cluster, processes := cacheOnAll(t, func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-time.After(delay):
		case <-r.Context().Done():
		}
		w.Header().Set("Cache-Control", public)
		maps.Copy(w.Header(), c.response)
		w.WriteHeader(max(c.status, http.StatusOK))
		io.WriteString(w, r.Header.Get("Caller"))
	})
	callers := 0
	// burst sends overlapping requests for one URL. Every third caller has a
	// deadline, and gets its own response unless the deadline passes.
	burst := func(processes []http.Handler) {
		var wg sync.WaitGroup
		for i := range 12 {
			callers++
			caller := fmt.Sprint(callers)
			timeout := time.Hour
			if i%3 == 1 {
				timeout = 8 * time.Second
			}
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				r := httptest.NewRequestWithContext(ctx, c.method, "/", nil)
				maps.Copy(r.Header, c.request)
				r.Header.Set("Caller", caller)
				w := serve(processes[i/2%len(processes)], r)
				if w.Code != http.StatusServiceUnavailable || ctx.Err() == nil {
					assert.Equal(t, caller, w.Body.String())
				}
			})
			time.Sleep(time.Millisecond)
		}
		wg.Wait()
	}
	delay = 100 * time.Millisecond
	burst(processes)
	burst(processes)

	delay = 7 * time.Second // long enough for direct queries
	burst(processes)

	delay = 100 * time.Millisecond
	cluster.Network.Partition(cluster.Hosts(0), cluster.Hosts(1, 2))
	burst(processes)
	cluster.Network.HealAll()
}

func TestHalfResponseIsNotCached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, processes := cacheOnAll(t, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Cache-Control", public)
			io.WriteString(w, "first half")
			select {
			case <-time.After(time.Second):
				io.WriteString(w, ", second half")
			case <-r.Context().Done():
			}
		})
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(500*time.Millisecond, cancel)
		var wg sync.WaitGroup
		wg.Go(func() { serve(processes[0], httptest.NewRequestWithContext(ctx, "GET", "/", nil)) })
		time.Sleep(100 * time.Millisecond)
		assert.Equal(t, "first half, second half", get(processes[1], "/").Body.String())
		wg.Wait()
	})
}

func TestResponseCacheFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs atomic.Int32
		cluster, processes := cacheOnAll(t, func(w http.ResponseWriter, r *http.Request) {
			runs.Add(1)
			if r.URL.Path == "/panic" {
				panic("secret")
			}
			io.WriteString(w, "page")
		})
		w := get(processes[0], "/panic")
		assert.Equal(t, http.StatusInternalServerError, w.Code)
		assert.NotContains(t, w.Body.String(), "secret")
		assert.EqualValues(t, 1, runs.Load())

		cluster.Shutdown(0)
		assert.Equal(t, "page", get(processes[0], "/").Body.String())
	})
}
