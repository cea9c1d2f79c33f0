package recipes

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

type response struct {
	Status  int
	Header  http.Header
	Body    []byte
	Created time.Time
}

// responseTTL returns how long callers may share r. With a negative result, r
// goes only to the caller whose request produced it.
func responseTTL(_ string, r response) time.Duration {
	if r.Status != http.StatusOK || r.Header["Set-Cookie"] != nil || r.Header["Vary"] != nil {
		return -1
	}
	control := strings.Join(r.Header["Cache-Control"], ", ")
	maxAge, public := strings.CutPrefix(control, "public, max-age=")
	seconds, err := strconv.ParseInt(maxAge, 10, 32)
	if !public || err != nil || seconds <= 0 {
		return -1
	}
	return time.Duration(seconds) * time.Second
}

// CacheResponses serves the public responses of next from a cache.
func CacheResponses(node *peercache.Node, name string, next http.Handler) (http.Handler, error) {
	cache, err := peercache.New(node, name, peercache.Options[response]{LoadTTL: responseTTL})
	if err != nil {
		return nil, err
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		personal := r.Header["Authorization"] != nil || r.Header["Cookie"] != nil
		if r.Method != http.MethodGet || personal || r.Header["Range"] != nil {
			next.ServeHTTP(w, r)
			return
		}
		key := r.Host + " " + r.URL.RequestURI()
		resp, err := cache.GetOrLoad(r.Context(), key, func(ctx context.Context) (response, error) {
			resp := record(next, r.Clone(ctx))
			return resp, ctx.Err() // A canceled handler may have written half a response.
		})
		conditional := r.Header["If-None-Match"] != nil || r.Header["If-Modified-Since"] != nil
		switch {
		case errors.Is(err, peercache.ErrLoad): // The handler has panicked.
			slog.Error("handler failed", "err", err)
			http.Error(w, "internal error", http.StatusInternalServerError)
		case r.Context().Err() != nil:
			http.Error(w, "request canceled", http.StatusServiceUnavailable)
		case err != nil: // The cache is unavailable.
			next.ServeHTTP(w, r)
		case conditional && resp.Status == http.StatusOK && responseTTL(key, resp) < 0:
			next.ServeHTTP(w, r) // Only the handler knows how to validate a private response.
		default:
			addHeaders(w.Header(), resp.Header)
			w.Header().Set("Age", strconv.Itoa(max(0, int(time.Since(resp.Created).Seconds()))))
			if conditional && resp.Status == http.StatusOK && resp.isNotModified(r) {
				w.WriteHeader(http.StatusNotModified)
				return
			}
			w.WriteHeader(resp.Status)
			w.Write(resp.Body)
		}
	}), nil
}

// record returns the response of h to r. It removes the validators from r, because
// a response with status 304 has no body to cache.
func record(h http.Handler, r *http.Request) response {
	r.Header.Del("If-None-Match")
	r.Header.Del("If-Modified-Since")
	w := recorder{httptest.NewRecorder()}
	h.ServeHTTP(w, r)
	resp := response{w.Code, http.Header{}, w.Body.Bytes(), time.Now()}
	addHeaders(resp.Header, w.Result().Header)
	return resp
}

// A recorder records the final status, and ignores 103 Early Hints.
type recorder struct{ *httptest.ResponseRecorder }

func (w recorder) WriteHeader(status int) {
	if status >= http.StatusOK {
		w.ResponseRecorder.WriteHeader(status)
	}
}

// isNotModified reports whether the validators of r match resp.
func (resp response) isNotModified(r *http.Request) bool {
	w := httptest.NewRecorder()
	w.Header().Set("ETag", resp.Header.Get("ETag"))
	modified, _ := http.ParseTime(resp.Header.Get("Last-Modified")) // zero if absent
	http.ServeContent(w, r, "", modified, strings.NewReader(""))
	return w.Code == http.StatusNotModified
}

// addHeaders copies the values, and gives their names the canonical spelling.
func addHeaders(to, from http.Header) {
	for name, values := range from {
		for _, value := range values {
			to.Add(name, value)
		}
	}
}
