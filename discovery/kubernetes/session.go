package kubernetes

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

const (
	// requestTimeout bounds a list request, and the wait for a watch to start.
	requestTimeout = 15 * time.Second
	// watchTimeout is the time after which the API server is asked to end a
	// watch, with 50% jitter in either direction. The client ends the watch
	// requestTimeout later, in case the stream has stalled in a proxy.
	watchTimeout = 5 * time.Minute
	// An HTTP/2 connection that is silent for pingInterval is pinged, and is
	// closed unless the response arrives within pingTimeout.
	pingInterval = 15 * time.Second
	pingTimeout  = 15 * time.Second
	// maxRetryAfter caps the delay that the API server can ask for.
	maxRetryAfter = time.Minute
	// maxErrorBytes limits how much of an error response is read.
	maxErrorBytes = 16 << 10
)

type dialFunc func(ctx context.Context, network, addr string) (net.Conn, error)

// credentials authenticate a pod and the API server to each other.
type credentials struct {
	token string
	roots *x509.CertPool
}

// readCredentials reads the files of a service account, which the kubelet
// replaces when the token or the cluster's CA is rotated.
func readCredentials(dir string) (credentials, error) {
	token, err := readText(filepath.Join(dir, "token"))
	if err != nil {
		return credentials{}, err
	}
	caFile := filepath.Join(dir, "ca.crt")
	ca, err := readText(caFile)
	if err != nil {
		return credentials{}, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM([]byte(ca)) {
		return credentials{}, fmt.Errorf("%s contains no PEM certificate", caFile)
	}
	return credentials{token, roots}, nil
}

// readText returns the contents of a file without surrounding white space. An
// empty file is an error.
func readText(name string) (string, error) {
	data, err := os.ReadFile(name)
	if err != nil {
		return "", err
	}
	text := strings.TrimSpace(string(data))
	if text == "" {
		return "", fmt.Errorf("%s is empty", name)
	}
	return text, nil
}

// A session is the API client for one list request and the watch that follows
// it. Sessions share neither credentials nor connections, so an expired token
// or a dead connection cannot outlast the session in which it failed.
type session struct {
	w         *Watcher
	ctx       context.Context
	close     context.CancelFunc // ends all requests and closes all connections
	token     string
	transport *http.Transport
}

func (w *Watcher) newSession(ctx context.Context) (*session, error) {
	creds, err := readCredentials(w.cfg.ServiceAccountDir)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	// The transport ignores HTTPS_PROXY. In a pod, that variable names a proxy
	// for outside traffic, which cannot reach the API server's cluster IP.
	transport := &http.Transport{
		DialContext: func(_ context.Context, network, addr string) (net.Conn, error) {
			conn, err := w.dial(ctx, network, addr)
			if err == nil {
				context.AfterFunc(ctx, func() { conn.Close() })
			}
			return conn, err
		},
		TLSClientConfig:   &tls.Config{RootCAs: creds.roots},
		ForceAttemptHTTP2: true,
		HTTP2:             &http.HTTP2Config{SendPingTimeout: pingInterval, PingTimeout: pingTimeout},
	}
	return &session{w: w, ctx: ctx, close: cancel, token: creds.token, transport: transport}, nil
}

type endpointSliceList struct {
	Metadata metadata        `json:"metadata"`
	Items    []endpointSlice `json:"items"`
}

// list returns the Service's current EndpointSlices. The request names no
// resource version, so that a lagging API server cannot answer with old data.
func (s *session) list() (list endpointSliceList, err error) {
	err = s.request("list", url.Values{}, func(body io.Reader) error {
		return json.NewDecoder(body).Decode(&list)
	})
	return list, err
}

// The types of the watch events that describe a change.
const (
	eventAdded    = "ADDED"
	eventModified = "MODIFIED"
	eventDeleted  = "DELETED"
)

type watchEvent struct {
	Type   string        `json:"type"`
	Object endpointSlice `json:"object"`
}

// watch returns the changes to the Service's EndpointSlices after the given
// resource version. The sequence ends when the stream ends, breaks or reports
// an error.
func (s *session) watch(resourceVersion string) (iter.Seq[watchEvent], error) {
	timeout := task.Jitter(watchTimeout)
	query := url.Values{
		"watch":           {"true"},
		"resourceVersion": {resourceVersion},
		"timeoutSeconds":  {strconv.Itoa(int(timeout.Seconds()))},
	}
	var stream *json.Decoder
	if err := s.request("watch", query, func(body io.Reader) error {
		stream = json.NewDecoder(body)
		return nil
	}); err != nil {
		return nil, err
	}
	return func(yield func(watchEvent) bool) {
		defer time.AfterFunc(timeout+requestTimeout, s.close).Stop()
		for {
			var event watchEvent
			if stream.Decode(&event) != nil {
				return
			}
			switch event.Type {
			case eventAdded, eventModified, eventDeleted:
				if !yield(event) {
					return
				}
			case "ERROR":
				return
			}
		}
	}, nil
}

// request sends a request for the Service's EndpointSlices and passes the body
// of a successful response to read. It closes the session if these two steps
// take longer than requestTimeout. The body stays open until the session is
// closed. verb is the request's name in RBAC rules.
func (s *session) request(verb string, query url.Values, read func(body io.Reader) error) error {
	timer := time.AfterFunc(requestTimeout, s.close)
	body, err := s.get(query)
	if err == nil {
		err = read(body)
	}
	if !timer.Stop() {
		err = fmt.Errorf("no response from the API server at %s: %w", s.w.server, context.DeadlineExceeded)
	}
	if status, ok := errors.AsType[*statusError](err); ok && status.code == http.StatusForbidden {
		return fmt.Errorf("%s EndpointSlices: %w; bind the pod's service account to a Role in namespace %q with "+
			"the rule {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}",
			verb, err, s.w.cfg.Namespace)
	}
	if err != nil {
		return fmt.Errorf("%s EndpointSlices: %w", verb, err)
	}
	return nil
}

func (s *session) get(query url.Values) (io.Reader, error) {
	query.Set("labelSelector", "kubernetes.io/service-name="+s.w.cfg.Service)
	u := url.URL{
		Scheme:   "https",
		Host:     s.w.server,
		Path:     "/apis/discovery.k8s.io/v1/namespaces/" + s.w.cfg.Namespace + "/endpointslices",
		RawQuery: query.Encode(),
	}
	req, err := http.NewRequestWithContext(s.ctx, http.MethodGet, u.String(), nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/json")
	req.Header.Set("Authorization", "Bearer "+s.token)
	req.Header.Set("User-Agent", "peercache")
	// Unlike an http.Client, the transport follows no redirects and leaves the
	// URL out of its errors. The URL varies between requests, and a node logs
	// an error again whenever its text changes.
	resp, err := s.transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		return nil, newStatusError(resp)
	}
	return resp.Body, nil
}

// A statusError is an error response from the API server.
type statusError struct {
	code       int
	message    string        // from the Status object in the body, or ""
	retryAfter time.Duration // from the Retry-After header, or 0
}

func newStatusError(resp *http.Response) *statusError {
	e := &statusError{code: resp.StatusCode}
	var status struct {
		Message string `json:"message"`
	}
	if json.NewDecoder(io.LimitReader(resp.Body, maxErrorBytes)).Decode(&status) == nil {
		e.message = status.Message
	}
	if seconds, err := strconv.ParseUint(resp.Header.Get("Retry-After"), 10, 32); err == nil {
		e.retryAfter = min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}
	return e
}

func (e *statusError) Error() string {
	return fmt.Sprintf("status %d: %s", e.code, cmp.Or(e.message, http.StatusText(e.code)))
}

// retryAfter returns the delay that the API server asked for in err, or 0.
func retryAfter(err error) time.Duration {
	if status, ok := errors.AsType[*statusError](err); ok {
		return status.retryAfter
	}
	return 0
}
