package recipes

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alexedwards/scs/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// serve passes a request to h, and returns the response.
func serve(h http.Handler, r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

// sessionTest runs test in virtual time. It calls scs.New outside the bubble,
// because scs.New starts a goroutine that never ends.
func sessionTest(t *testing.T, test func(t *testing.T, defaults scs.SessionManager)) {
	defaults := scs.New()
	synctest.Test(t, func(t *testing.T) { test(t, *defaults) })
}

// A site is a service with /login, /logout, and /whoami for the user's name.
type site struct{ http.Handler }

func newSite(t *testing.T, node *peercache.Node, sessions scs.SessionManager) site {
	require.NoError(t, ShareSessions(node, &sessions))
	mux := http.NewServeMux()
	mux.HandleFunc("/login", func(_ http.ResponseWriter, r *http.Request) {
		assert.NoError(t, sessions.RenewToken(r.Context()))
		sessions.Put(r.Context(), "user", "ada")
	})
	mux.HandleFunc("/logout", func(_ http.ResponseWriter, r *http.Request) {
		assert.NoError(t, sessions.Destroy(r.Context()))
	})
	mux.HandleFunc("/whoami", func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, sessions.GetString(r.Context(), "user"))
	})
	return site{sessions.LoadAndSave(mux)}
}

func startSites(t *testing.T, defaults scs.SessionManager) (*peercachetest.Cluster, []site) {
	cluster := peercachetest.NewCluster(t, 3)
	var sites []site
	for _, node := range cluster.Nodes {
		sites = append(sites, newSite(t, node, defaults))
	}
	return cluster, sites
}

func (s site) login(t *testing.T) *http.Cookie {
	cookies := serve(s, httptest.NewRequest("POST", "/login", nil)).Result().Cookies()
	require.Len(t, cookies, 1)
	return cookies[0]
}

func (s site) visit(t *testing.T, path string, cookie *http.Cookie) string {
	r := httptest.NewRequest("GET", path, nil)
	r.AddCookie(cookie)
	w := serve(s, r)
	require.Equal(t, http.StatusOK, w.Code)
	return w.Body.String()
}

func TestLogoutReachesAllReplicas(t *testing.T) {
	sessionTest(t, func(t *testing.T, defaults scs.SessionManager) {
		cluster, sites := startSites(t, defaults)
		cookie := sites[0].login(t)
		for range 10 { // Repeated reads create near copies.
			for _, s := range sites {
				assert.Equal(t, "ada", s.visit(t, "/whoami", cookie))
			}
		}
		cache, err := peercache.LookupCache[[]byte](cluster.Nodes[0], "sessions")
		require.NoError(t, err)
		_, found, err := cache.Lookup(t.Context(), cookie.Value)
		require.NoError(t, err)
		assert.False(t, found, "the key must not be the token")

		sites[1].visit(t, "/logout", cookie)
		for _, s := range sites {
			assert.Empty(t, s.visit(t, "/whoami", cookie))
		}
	})
}

func TestSessionsSurviveDeployAndCrash(t *testing.T) {
	sessionTest(t, func(t *testing.T, defaults scs.SessionManager) {
		cluster, sites := startSites(t, defaults)
		var cookies []*http.Cookie
		for range 30 {
			cookies = append(cookies, sites[0].login(t))
		}
		for i := range sites {
			cluster.Shutdown(i)
			sites[i] = newSite(t, cluster.Start(i), defaults)
			cluster.WaitAgree()
		}
		cluster.Kill(0)
		for _, cookie := range cookies {
			assert.Equal(t, "ada", sites[1].visit(t, "/whoami", cookie))
		}
	})
}

func TestUnusedSessionExpires(t *testing.T) {
	sessionTest(t, func(t *testing.T, defaults scs.SessionManager) {
		s := newSite(t, peercachetest.NewCluster(t, 1).Nodes[0], defaults)
		used := s.login(t)
		unused := s.login(t)
		for range 3 {
			time.Sleep(25 * time.Minute)
			assert.Equal(t, "ada", s.visit(t, "/whoami", used))
		}
		assert.Empty(t, s.visit(t, "/whoami", unused))
	})
}

func TestSessionEndsAtItsDeadline(t *testing.T) {
	sessionTest(t, func(t *testing.T, defaults scs.SessionManager) {
		sessions := &defaults
		require.NoError(t, ShareSessions(peercachetest.NewCluster(t, 1).Nodes[0], sessions))
		require.NoError(t, sessions.Store.Commit("token", []byte("ada"), time.Now().Add(time.Minute)))
		for _, want := range []bool{true, true, false} {
			time.Sleep(25 * time.Second)
			_, found, err := sessions.Store.Find("token")
			require.NoError(t, err)
			assert.Equal(t, want, found)
		}
	})
}
