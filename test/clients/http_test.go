package clients

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// do sends an HTTP request and returns the response and its body. headers is a
// list of alternating names and values.
func do(t *testing.T, method, url, body string, headers ...string) (*http.Response, string) {
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp, string(got)
}

func TestHTTP(t *testing.T) {
	addrs := start(t, "")
	one := "http://" + addrs[0] + "/v1/keys/"
	other := "http://" + addrs[1] + "/v1/keys/"
	resp, _ := do(t, "PUT", one+"a/b%20c", "value", "Cache-Control", "max-age=60")
	require.Equal(t, http.StatusNoContent, resp.StatusCode)
	tag := resp.Header.Get("ETag")
	resp, body := do(t, "GET", other+"a%2Fb%20c", "")
	require.Equal(t, "value", body)
	require.Equal(t, tag, resp.Header.Get("ETag"))
	require.Equal(t, "application/octet-stream", resp.Header.Get("Content-Type"))
	require.Contains(t, resp.Header.Get("Cache-Control"), "max-age=")
	resp, body = do(t, "HEAD", other+"a/b%20c", "")
	require.Equal(t, http.StatusOK, resp.StatusCode)
	require.Empty(t, body)
	resp, _ = do(t, "GET", other+"a/b%20c", "", "If-None-Match", tag)
	require.Equal(t, http.StatusNotModified, resp.StatusCode)
	resp, body = do(t, "GET", one+"none", "")
	require.Equal(t, http.StatusNotFound, resp.StatusCode)
	require.Equal(t, "application/problem+json", resp.Header.Get("Content-Type"))
	require.JSONEq(t, `{"title": "Not Found", "status": 404, "detail": "key not found"}`, body)

	resp, _ = do(t, "PUT", one+"new", "1", "If-None-Match", "*")
	require.Equal(t, http.StatusCreated, resp.StatusCode)
	tag = resp.Header.Get("ETag")
	for _, condition := range [][]string{{"If-None-Match", "*"}, {"If-Match", `"00000000000000010000000000000001"`}} {
		resp, _ = do(t, "PUT", other+"new", "2", condition...)
		require.Equal(t, http.StatusPreconditionFailed, resp.StatusCode)
	}
	resp, _ = do(t, "PUT", other+"new", "2", "If-Match", tag)
	require.Equal(t, http.StatusNoContent, resp.StatusCode)
	resp, _ = do(t, "DELETE", one+"new", "", "If-Match", tag)
	require.Equal(t, http.StatusPreconditionFailed, resp.StatusCode)

	resp, body = do(t, "POST", "http://"+addrs[2]+"/v1/mget", `{"keys": ["new", "none"]}`)
	require.Equal(t, http.StatusOK, resp.StatusCode)
	var many struct{ Values map[string][]byte }
	require.NoError(t, json.Unmarshal([]byte(body), &many))
	require.Equal(t, map[string][]byte{"new": []byte("2")}, many.Values)

	resp, _ = do(t, "DELETE", one+"new", "")
	require.Equal(t, http.StatusNoContent, resp.StatusCode)
	resp, _ = do(t, "DELETE", one+"new", "")
	require.Equal(t, http.StatusNotFound, resp.StatusCode)
	resp, _ = do(t, "PUT", one+"large", strings.Repeat("x", 1<<20+1))
	require.Equal(t, http.StatusRequestEntityTooLarge, resp.StatusCode)
	for _, bad := range []string{"max-age=x", "max-age=-1"} {
		resp, _ = do(t, "PUT", one+"a", "1", "Cache-Control", bad)
		require.Equal(t, http.StatusBadRequest, resp.StatusCode)
	}
	resp, _ = do(t, "PATCH", one+"a", "")
	require.Equal(t, http.StatusMethodNotAllowed, resp.StatusCode)
	resp, _ = do(t, "GET", "http://"+addrs[0]+"/", "")
	require.Equal(t, http.StatusOK, resp.StatusCode)
	resp, _ = do(t, "GET", "http://"+addrs[0]+"/nothing", "")
	require.Equal(t, http.StatusNotFound, resp.StatusCode)
}

// TestHTTPRejectsDNSRebinding checks that a server without a password rejects
// requests whose Host header is not localhost or an IP address.
func TestHTTPRejectsDNSRebinding(t *testing.T) {
	req, err := http.NewRequestWithContext(t.Context(), "GET", "http://"+start(t, "")[0]+"/v1/keys/a", nil)
	require.NoError(t, err)
	req.Host = "evil.example"
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	resp.Body.Close()
	require.Equal(t, http.StatusMisdirectedRequest, resp.StatusCode)
}

func TestHTTPPassword(t *testing.T) {
	url := "http://" + start(t, "open sesame")[0] + "/v1/keys/a"
	resp, _ := do(t, "GET", url, "")
	require.Equal(t, http.StatusUnauthorized, resp.StatusCode)
	resp, _ = do(t, "GET", url, "", "Authorization", "Basic YW55Ym9keTpvcGVuIHNlc2FtZQ==")
	require.Equal(t, http.StatusNotFound, resp.StatusCode)
}
