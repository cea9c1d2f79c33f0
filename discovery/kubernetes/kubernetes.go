// Package kubernetes discovers the members of a cluster through the Kubernetes
// API. A [Watcher] follows the EndpointSlices of a Service, so it sees a pod as
// soon as the pod's address is published, without the delay of a DNS cache.
//
//	pods, err := kubernetes.Watch(kubernetes.Config{Service: "cache"})
//	if err != nil {
//		return err
//	}
//	defer pods.Close()
//	node, err := peercache.Start(ctx, peercache.Config{
//		Listen:   ":7600",
//		Discover: pods.Discover,
//		Secret:   os.Getenv("PEERCACHE_SECRET"),
//	})
//
// The program must run in a pod whose service account has this RBAC rule in the
// namespace of the Service:
//
//	apiGroups: [discovery.k8s.io]
//	resources: [endpointslices]
//	verbs: [list, watch]
//
// See examples/kubernetes/service.yaml in the repository for a complete
// manifest. The package needs Kubernetes 1.21 or later. It does not depend on
// client-go and does not read kubeconfig files.
package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/base/task"
)

const (
	defaultServiceAccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

	// The delay before each new list request doubles from minBackoff to
	// maxBackoff, with 50% jitter in either direction. It is reset when a list
	// and its watch have worked for maxBackoff.
	minBackoff = 250 * time.Millisecond
	maxBackoff = 10 * time.Second
)

var (
	// ErrNotInCluster is returned by [Watch] if the program does not run in a
	// Kubernetes pod. A program can test for it to fall back to peercache's
	// Config.Join.
	ErrNotInCluster = errors.New(
		"kubernetes: not running in a pod: KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set")

	// ErrClosed is returned by [Watcher.Discover] after [Watcher.Close].
	ErrClosed = errors.New("kubernetes: watcher is closed")
)

// An IPFamily is a version of the Internet Protocol.
type IPFamily string

// The IP families, spelled as in the Kubernetes API.
const (
	IPv4 IPFamily = "IPv4"
	IPv6 IPFamily = "IPv6"
)

// Config selects the pods that a [Watcher] discovers. Only Service is required.
type Config struct {
	// Service is the name of a Service that selects the members' pods. It need
	// not be headless or set publishNotReadyAddresses.
	Service string

	// Namespace is the namespace of the Service. If empty, the namespace of
	// this pod is used.
	Namespace string

	// Port selects the port on which the pods accept peer connections. It is
	// either the name of one of the Service's TCP ports, which stands for that
	// port's target port on each pod, or the pods' port number in decimal. If
	// empty, the Service must have exactly one TCP port.
	Port string

	// IPFamily chooses between the two addresses that each pod has in a
	// dual-stack Service. It should be the family of the addresses that the
	// members advertise. If empty, the family of the API server's address is
	// used, which is normally also the family of a pod's status.podIP. If the
	// Service has only one IP family, IPFamily is ignored.
	IPFamily IPFamily

	// ServiceAccountDir is the directory that contains the files "token",
	// "ca.crt" and, unless Namespace is set, "namespace". Set it if the pod
	// mounts its token as a projected volume of its own. If empty,
	// /var/run/secrets/kubernetes.io/serviceaccount is used.
	ServiceAccountDir string
}

// dnsLabel matches the names of Services, namespaces and ports (RFC 1123).
var dnsLabel = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)

// validate returns an error that lists every problem in c, or nil.
func (c *Config) validate() error {
	var problems []string
	add := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if c.Service == "" {
		add("Service: not set")
	} else if !dnsLabel.MatchString(c.Service) {
		add("Service: %q is not the name of a Service, without a namespace or port", c.Service)
	}
	if c.Namespace != "" && !dnsLabel.MatchString(c.Namespace) {
		add("Namespace: %q is not the name of a namespace", c.Namespace)
	}
	if isName := dnsLabel.MatchString(c.Port) && strings.Trim(c.Port, "0123456789") != ""; !isName &&
		c.Port != "" && c.portNumber() == 0 {
		add("Port: %q is neither a port name nor a number from 1 to 65535", c.Port)
	}
	if c.IPFamily != "" && c.IPFamily != IPv4 && c.IPFamily != IPv6 {
		add("IPFamily: %q is neither %q nor %q", c.IPFamily, IPv4, IPv6)
	}
	if len(problems) > 0 {
		return fmt.Errorf("kubernetes: invalid configuration: %s", strings.Join(problems, "; "))
	}
	return nil
}

// portNumber returns c.Port as a number, or 0 if it is not a port number.
func (c *Config) portNumber() uint16 {
	n, err := strconv.ParseUint(c.Port, 10, 16)
	if err != nil {
		return 0
	}
	return uint16(n)
}

// A Watcher tracks the addresses of a Service's pods. It keeps one connection
// to the API server, reconnects with backoff after any failure, and picks up
// rotated tokens and CA certificates. It is safe for concurrent use.
type Watcher struct {
	cfg    Config // with defaults for the unset fields
	server string // host:port of the API server
	dial   dialFunc

	cancel    context.CancelFunc
	published chan struct{} // closed when the first result is available
	done      chan struct{} // closed when run has returned

	mu    sync.Mutex
	addrs []string // result of Discover; nil if err is set
	err   error
}

// Watch starts to watch the Service in the background, using the pod's service
// account. The caller must call [Watcher.Close] when the node has stopped.
//
// Watch returns [ErrNotInCluster] outside a pod, and an error if cfg is invalid
// or the service account's files cannot be read. It does not wait for the API
// server. [Watcher.Discover] reports failed requests.
func Watch(cfg Config) (*Watcher, error) {
	return watch(cfg, new(net.Dialer).DialContext)
}

// watch is like Watch, but connects to the API server with dial.
func watch(cfg Config, dial dialFunc) (*Watcher, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	clone.InPlace(&cfg.Service, &cfg.Namespace, &cfg.Port, (*string)(&cfg.IPFamily), &cfg.ServiceAccountDir)
	host := os.Getenv("KUBERNETES_SERVICE_HOST")
	port := os.Getenv("KUBERNETES_SERVICE_PORT")
	if host == "" || port == "" {
		return nil, ErrNotInCluster
	}
	if strings.Contains(host, ":") {
		cfg.IPFamily = cmp.Or(cfg.IPFamily, IPv6)
	}
	cfg.IPFamily = cmp.Or(cfg.IPFamily, IPv4)
	cfg.ServiceAccountDir = cmp.Or(cfg.ServiceAccountDir, defaultServiceAccountDir)
	_, err := readCredentials(cfg.ServiceAccountDir)
	if err == nil && cfg.Namespace == "" {
		cfg.Namespace, err = readText(filepath.Join(cfg.ServiceAccountDir, "namespace"))
	}
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("kubernetes: %w (check the pod's automountServiceAccountToken)", err)
	}
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	w := &Watcher{
		cfg:       cfg,
		server:    net.JoinHostPort(host, port),
		dial:      dial,
		cancel:    cancel,
		published: make(chan struct{}),
		done:      make(chan struct{}),
	}
	go w.run(ctx)
	return w, nil
}

// Discover returns the host:port addresses of the Service's pods, sorted and
// without duplicates. Assign it to peercache's Config.Discover. It sends no
// request, and blocks only until the first attempt to reach the API server has
// ended or ctx is done. The caller owns the returned slice.
//
// The result includes pods that are not ready, because a node must join the
// cluster to become ready. It also includes terminating pods, so that they can
// hand off their data to their replacements.
//
// Discover returns an error while the API server is unreachable or rejects the
// requests, and if the Service does not exist or lacks the configured port. A
// node then keeps its previous addresses, logs the error and reports it in
// Stats.DiscoverErr. The Watcher keeps retrying until it is closed.
func (w *Watcher) Discover(ctx context.Context) ([]string, error) {
	select {
	case <-w.published:
	case <-ctx.Done():
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if !isClosed(w.published) {
		return nil, w.wrap(fmt.Errorf("no response from the API server at %s: %w", w.server, ctx.Err()))
	}
	return slices.Clone(w.addrs), w.err
}

// Close stops the Watcher, closes its connection and waits for it to finish.
// It is idempotent and always returns nil.
func (w *Watcher) Close() error {
	w.cancel()
	<-w.done
	return nil
}

// run keeps the result of Discover up to date until ctx is done.
//
// Every watch is preceded by a list, rather than resumed from the last resource
// version. A list of one Service every few minutes is cheap, and it makes the
// recovery the same however the previous watch ended: by its timeout, a restart
// of the API server, an expired resource version (410 Gone), or a restore of
// etcd that moved the resource version backwards.
func (w *Watcher) run(ctx context.Context) {
	defer close(w.done)
	defer w.publish(nil, ErrClosed)
	for backoff := (task.Backoff{Min: minBackoff, Max: maxBackoff}); ctx.Err() == nil; {
		start := time.Now()
		err := w.listAndWatch(ctx)
		if err == nil && time.Since(start) >= maxBackoff {
			backoff.Reset()
		}
		if err != nil && ctx.Err() == nil {
			w.publish(nil, w.wrap(err))
		}
		task.Sleep(ctx, retryAfter(err)+task.Jitter(backoff.Next()))
	}
}

// listAndWatch lists the Service's EndpointSlices and applies changes to them
// until the watch ends. It returns an error only if the watch did not start.
// The end of a watch is routine, and the next call reports a lasting problem.
func (w *Watcher) listAndWatch(ctx context.Context) error {
	s, err := w.newSession(ctx)
	if err != nil {
		return err
	}
	defer s.close()
	list, err := s.list()
	if err != nil {
		return err
	}
	// Start the watch before publishing the list. Otherwise a Role without the
	// verb "watch" would make Discover alternate between success and failure.
	events, err := s.watch(list.Metadata.ResourceVersion)
	if err != nil {
		return err
	}
	byName := make(map[string]endpointSlice)
	for _, slice := range list.Items {
		byName[slice.Metadata.Name] = slice
	}
	w.update(byName)
	for event := range events {
		name := event.Object.Metadata.Name
		if event.Type == eventDeleted {
			delete(byName, name)
		} else {
			byName[name] = event.Object
		}
		w.update(byName)
	}
	return nil
}

// update publishes the addresses in the given EndpointSlices.
func (w *Watcher) update(byName map[string]endpointSlice) {
	addrs, err := addresses(byName, &w.cfg)
	if err != nil {
		err = w.wrap(err)
	}
	w.publish(addrs, err)
}

// publish sets the result of Discover.
func (w *Watcher) publish(addrs []string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.addrs = addrs
	w.err = err
	if !isClosed(w.published) {
		close(w.published)
	}
}

// wrap adds the name of the Service to err.
func (w *Watcher) wrap(err error) error {
	return fmt.Errorf("kubernetes: Service %s/%s: %w", w.cfg.Namespace, w.cfg.Service, err)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
