package front_test

import (
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"

	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/peercachetest"
)

// A proxy such as Varnish keeps a response without Cache-Control for minutes, and
// would then answer the GET after a PUT with an earlier 404.
func TestHTTPCachesCannotReuseResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c)
		check := func(wantStatus int, wantControl, method, path, body string, header ...string) http.Header {
			t.Helper()
			status, head, _ := httpRequest(t, c, 0, method, path, body, header...)
			assert.Equal(t, wantStatus, status)
			assert.Equal(t, wantControl, head.Get("Cache-Control"))
			return head
		}
		const key = "/v1/keys/k"
		check(http.StatusNotFound, "no-store", "GET", key, "")
		check(http.StatusNotFound, "no-store", "HEAD", key, "")
		check(http.StatusNoContent, "no-store", "PUT", key, "1")

		// A cache may store a value, but must revalidate it.
		etag := check(http.StatusOK, "no-cache", "GET", key, "").Get("ETag")
		check(http.StatusNotModified, "no-cache", "GET", key, "", "If-None-Match", etag)
		check(http.StatusPartialContent, "no-cache", "GET", key, "", "Range", "bytes=0-0")
		check(http.StatusNoContent, "no-store", "PUT", key, "2")
		check(http.StatusOK, "no-cache", "GET", key, "", "If-None-Match", etag)

		check(http.StatusPreconditionFailed, "no-store", "PUT", key, "3", "If-Match", etag)
		check(http.StatusOK, "no-store", "POST", "/v1/mget", `{"keys": ["k"]}`)
		check(http.StatusNoContent, "no-store", "DELETE", key, "")
		check(http.StatusMethodNotAllowed, "no-store", "GET", "/v1/mget", "")
		check(http.StatusNotFound, "no-store", "GET", "/unknown", "")
		for _, accept := range []string{"*/*", "text/html", "application/json"} {
			check(http.StatusOK, "no-store", "GET", "/", "", "Accept", accept)
		}
	})
}

func TestHTTPCachesCannotStoreRejections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		startFronts(t, c, func(s *front.Server) { s.Password = "secret" })
		status, head, _ := httpRequest(t, c, 0, "GET", "/v1/keys/k", "")
		assert.Equal(t, http.StatusUnauthorized, status)
		assert.Equal(t, "no-store", head.Get("Cache-Control"))
	})
}
