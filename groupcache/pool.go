package groupcache

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/golang/groupcache/consistenthash"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/clone"
)

const (
	defaultBasePath = "/_groupcache/"
	defaultReplicas = 50

	// convergeTimeout is how long the first Gets wait for a newly formed
	// cluster to agree on the key owners.
	convergeTimeout = time.Second
	// joinTimeout is how long to wait for a new node to find its peers or
	// become ready. It also limits the wait for a replaced node to leave the
	// cluster.
	joinTimeout = 5 * time.Second
	// leaveTimeout limits how long a replaced node may spend handing off its
	// data. Node.Shutdown applies a separate time limit as well.
	leaveTimeout = 40 * time.Second
	// legacyTimeout limits a client's request over the legacy protocol.
	legacyTimeout = 10 * time.Second
)

// An HTTPPool connects this process to the peers passed to [HTTPPool.Set] and
// serves their requests. A process can have only one HTTPPool.
type HTTPPool struct {
	// Context optionally returns the context for a load requested by a peer. If
	// nil, the request's context is used.
	//
	// For a load that arrives over an upgraded connection, Context receives a
	// synthetic request without headers or a remote address, and only the
	// values of the returned context are used.
	Context func(*http.Request) context.Context

	// Transport optionally returns the RoundTripper used by the getters that
	// [HTTPPool.PickPeer] returns. If nil, [http.DefaultTransport] is used.
	// Changes take effect at the next call to Set.
	//
	// If the RoundTripper is an [http.Transport], its DialContext,
	// DialTLSContext and TLSClientConfig are also used for cluster connections.
	// Other RoundTripper types have no effect on cluster connections.
	Transport func(context.Context) http.RoundTripper

	// AllowOld lets the pool send and serve requests in the HTTP protocol of
	// golang/groupcache even though [HTTPPool.Configure] has set a Secret. That
	// protocol is unauthenticated, so anyone who can reach the port can read
	// every value. Set AllowOld only while processes that run golang/groupcache
	// are being replaced.
	//
	// If a Secret is set and AllowOld is false, requests in that protocol are
	// rejected with status 403. AllowOld has no effect without a Secret.
	AllowOld bool

	r    *registry
	self string
	id   string // random ID that lets the pool recognize its own requests
	opts HTTPPoolOptions

	state nodeState // guarded by r.bindMu
	// inbound is the member node that accepts peer connections, or nil if this
	// process is not a member.
	inbound   atomic.Pointer[peercache.Node]
	hasSecret atomic.Bool // whether a Secret is configured

	mu      sync.Mutex // guards the fields below
	urls    selfURLs
	peers   []string // latest non-empty list passed to Set
	ring    *consistenthash.Map
	getters map[string]*peerGetter
	dialer  dialConfig
	prefix  string // path of the peer URLs, preceding the base path
}

// nodeState tracks the peercache nodes that back a pool.
type nodeState struct {
	// config returns the configuration that Configure modifies. It is a
	// function so that package fmt cannot print the secrets in it.
	config        func() *peercache.Config
	setCalled     bool       // whether Set has been called
	backend       *backend   // current backend, or nil if none
	startErr      error      // error from the last node start
	retiring      []*backend // replaced backends awaiting shutdown
	transitioning bool       // whether runTransition is running
	probing       bool       // whether probeLoop is running
}

// selfURLs records which URLs lead to this process.
type selfURLs struct {
	advertised peerURL         // URL at which peers reach this process
	known      bool            // whether advertised is set
	aliases    map[string]bool // peer URLs found to lead to this process
	probed     map[string]bool // peer URLs that have answered a probe
}

// dialConfig holds the settings for connecting to peers.
type dialConfig struct {
	transport     func(context.Context) http.RoundTripper
	secure        map[string]bool // whether to use TLS, by address
	defaultSecure bool            // whether to use TLS for unlisted addresses
	dial          func(ctx context.Context, network, addr string) (net.Conn, error)
	tls           *tls.Config
}

var _ PeerPicker = (*HTTPPool)(nil)

// NewHTTPPool creates the process's pool and registers it with
// [http.DefaultServeMux] at "/_groupcache/". The self argument is the base URL
// at which peers reach this process, such as "http://10.0.0.1:8000". It should
// match this process's entry in [HTTPPool.Set]. [HTTPPool.Err] reports a
// mismatch.
//
// NewHTTPPool panics if the process already has a pool.
func NewHTTPPool(self string) *HTTPPool {
	p := NewHTTPPoolOpts(self, nil)
	http.Handle(p.opts.BasePath, p)
	return p
}

// NewHTTPPoolOpts is like [NewHTTPPool], but takes options, which may be nil,
// and does not register the pool as an HTTP handler. The caller must mount the
// pool at its base path, outside of wrappers such as [http.TimeoutHandler] that
// do not implement [http.Hijacker].
//
// NewHTTPPoolOpts also panics if the base path does not begin with a slash, is
// not clean, or needs escaping.
func NewHTTPPoolOpts(self string, o *HTTPPoolOptions) *HTTPPool {
	return defaultRegistry.newPool(self, o)
}

func (r *registry) newPool(self string, o *HTTPPoolOptions) *HTTPPool {
	config := new(peercache.Config)
	p := &HTTPPool{r: r, self: self, id: rand.Text()}
	p.state.config = func() *peercache.Config { return config }
	p.urls.aliases = make(map[string]bool)
	if o != nil {
		p.opts = *o
	}
	clone.InPlace(&p.self, &p.opts.BasePath)
	if p.opts.BasePath == "" {
		p.opts.BasePath = defaultBasePath
	}
	if p.opts.Replicas == 0 {
		p.opts.Replicas = defaultReplicas
	}
	p.urls.advertised, p.urls.known = parsePeer(p.self)
	p.prefix = p.urls.advertised.prefix
	p.setPeersLocked(nil)
	if err := checkBasePath(p.opts.BasePath); err != nil {
		panic("groupcache: invalid base path " + p.opts.BasePath + ": " + err.Error())
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pool != nil {
		panic("groupcache: NewHTTPPool must be called only once")
	}
	r.registerPickerLocked(func(string) PeerPicker { return p })
	r.pool = p
	return p
}

// checkBasePath returns an error unless base is a clean, absolute path that
// needs no escaping.
func checkBasePath(base string) error {
	unescaped := func(r rune) bool {
		return (r >= 'a' && r <= 'z') ||
			(r >= 'A' && r <= 'Z') ||
			(r >= '0' && r <= '9') ||
			strings.ContainsRune("-_.~/", r)
	}
	clean := path.Clean(base)
	switch {
	case !strings.HasPrefix(base, "/"):
		return errors.New("path must begin with a slash")
	case strings.TrimSuffix(base, "/") != strings.TrimSuffix(clean, "/"):
		return errors.New(`path must not contain ".", ".." or empty elements`)
	case strings.IndexFunc(base, func(r rune) bool { return !unescaped(r) }) >= 0:
		return errors.New("path may contain only letters, digits and -_.~/")
	default:
		return nil
	}
}

// String returns a description of the pool with its own URL and base path.
func (p *HTTPPool) String() string {
	return fmt.Sprintf("groupcache.HTTPPool{Self:%q BasePath:%q}", p.self, p.opts.BasePath)
}

// Format implements [fmt.Formatter]. It prints [HTTPPool.String] for every
// verb, so that secrets set by Configure are never printed.
func (p *HTTPPool) Format(f fmt.State, _ rune) { io.WriteString(f, p.String()) }

// Set updates the pool's list of peers. Each peer is a base URL, such as
// "http://10.0.0.2:8000". Include this process's own URL to make it a member.
//
// The peers are seeds, which this process contacts immediately and then
// periodically. The cluster tracks membership and detects failures by gossip.
// The package documentation describes the effects of changing the list.
//
// Set does not wait for the peers. The first Get waits until they have been
// contacted.
func (p *HTTPPool) Set(peers ...string) {
	p.mu.Lock()
	p.setPeersLocked(peers)
	p.mu.Unlock()

	p.r.bindMu.Lock()
	defer p.r.bindMu.Unlock()
	if !p.state.setCalled {
		p.state.setCalled = true
		p.mu.Lock()
		p.dialer.dial = p.state.config().DialContext
		p.dialer.tls = p.state.config().TLS
		p.mu.Unlock()
	}
	p.reconcileLocked()
}

// setPeersLocked records the peer list and rebuilds the hash ring, the getters
// and the dial settings. p.mu must be held.
func (p *HTTPPool) setPeersLocked(peers []string) {
	peers = clone.Strings(peers)
	if len(peers) > 0 {
		// An empty list leaves the previous peers in place as seeds.
		p.peers = peers
	}
	p.ring = consistenthash.New(p.opts.Replicas, p.opts.HashFn)
	p.ring.Add(peers...)
	p.dialer.transport = p.Transport
	p.urls.probed = make(map[string]bool)
	p.getters = make(map[string]*peerGetter, len(peers))
	p.dialer.secure = make(map[string]bool, len(peers))
	p.dialer.defaultSecure = p.urls.advertised.secure
	first := true
	for _, peer := range peers {
		p.getters[peer] = &peerGetter{pool: p, peer: peer, transport: p.Transport}
		u, ok := parsePeer(peer)
		if !ok {
			continue
		}
		p.dialer.secure[u.addr] = u.secure
		if first && !p.urls.known {
			p.dialer.defaultSecure = u.secure
			p.prefix = u.prefix
		}
		first = false
	}
}

// nodePath returns the URL path at which peers reach the node. It is the path
// prefix of the peer URLs followed by the pool's base path, and it ends in a
// slash.
func (p *HTTPPool) nodePath() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	base := p.prefix + p.opts.BasePath
	if !strings.HasSuffix(base, "/") {
		base += "/"
	}
	return base
}

// PickPeer returns the peer that owns key on a golang/groupcache hash ring,
// which is built from the URLs passed to [HTTPPool.Set]. It returns false if
// there are no peers or the owner is this process. The returned getter uses the
// HTTP protocol of golang/groupcache, which this package also serves. Groups do
// not use this ring to place keys.
func (p *HTTPPool) PickPeer(key string) (ProtoGetter, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ring.IsEmpty() {
		return nil, false
	}
	if peer := p.ring.Get(key); !p.isSelfLocked(peer) {
		return p.getters[peer], true
	}
	return nil, false
}
