package groupcache

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/base/task"
)

// poolHeader is the HTTP header that carries the ID of the requesting pool. A
// pool that receives its own ID rejects the request and echoes the header.
const poolHeader = "Peercache-Pool"

// Parameters of the probes that detect whether a peer URL leads to this
// process.
const (
	probeTimeout        = 2 * time.Second        // timeout of one probe
	minProbeBackoff     = 100 * time.Millisecond // initial delay between rounds
	maxProbeBackoff     = 10 * time.Second
	maxConcurrentProbes = 16
)

var errSelfRequest = errors.New("groupcache: peer URL leads back to this process")

// startProbingLocked starts probeLoop in a goroutine if there are peer URLs to
// probe and the loop is not already running. p.r.bindMu must be held.
func (p *HTTPPool) startProbingLocked() {
	if len(p.unprobedPeers()) > 0 && !p.state.probing {
		p.state.probing = true
		p.r.wg.Go(p.probeLoop)
	}
}

// unprobedPeers returns the peer URLs that have not answered a probe yet. It
// returns nil if this process is already known to be in the peer list.
func (p *HTTPPool) unprobedPeers() (peers []string) {
	if role, _ := p.role(); role == roleMember {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, peer := range p.peers {
		if _, ok := parsePeer(peer); ok && !p.urls.probed[peer] {
			peers = append(peers, peer)
		}
	}
	return peers
}

// probeLoop probes the peers, with exponential backoff, until each peer has
// responded once.
func (p *HTTPPool) probeLoop() {
	transport := &http.Transport{DialContext: p.dial, DisableKeepAlives: true}
	for backoff := (task.Backoff{Min: minProbeBackoff, Max: maxProbeBackoff}); ; {
		p.r.bindMu.Lock()
		peers := p.unprobedPeers()
		if len(peers) == 0 || p.r.ctx.Err() != nil {
			p.state.probing = false
			p.r.bindMu.Unlock()
			return
		}
		p.r.bindMu.Unlock()
		var g errgroup.Group
		g.SetLimit(maxConcurrentProbes)
		for _, peer := range peers {
			g.Go(func() error {
				p.probe(transport, peer)
				return nil
			})
		}
		g.Wait()
		backoff.Sleep(p.r.ctx)
	}
}

// probe sends one request to peer to check whether that URL leads to this
// process. A peer that runs the original groupcache responds with status 400.
func (p *HTTPPool) probe(transport http.RoundTripper, peer string) {
	ctx, cancel := context.WithTimeout(p.r.ctx, probeTimeout)
	defer cancel()
	u, _ := parsePeer(peer)
	// The scheme is always http because p.dial adds TLS where it is needed.
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+u.addr+u.prefix+p.opts.BasePath, nil)
	if err != nil {
		return
	}
	request.Header.Set(poolHeader, p.id)
	response, err := transport.RoundTrip(request)
	if err != nil {
		return
	}
	response.Body.Close()
	p.mu.Lock()
	p.urls.probed[peer] = true
	p.mu.Unlock()
	if p.isSelfResponse(response) {
		p.recordSelfURL(peer)
	}
}

// isSelfResponse reports whether response was sent by this pool.
func (p *HTTPPool) isSelfResponse(response *http.Response) bool {
	return response.StatusCode == http.StatusLoopDetected && response.Header.Get(poolHeader) == p.id
}

// rejectSelfRequest reports whether r was sent by this pool. If so, it responds
// with status 508 (Loop Detected).
func (p *HTTPPool) rejectSelfRequest(w http.ResponseWriter, r *http.Request) bool {
	if r.Header.Get(poolHeader) != p.id {
		return false
	}
	w.Header().Set(poolHeader, p.id)
	http.Error(w, errSelfRequest.Error(), http.StatusLoopDetected)
	return true
}

// recordSelfURL records that the given peer URL leads to this process. The
// first such URL becomes the address under which this process joins the
// cluster.
func (p *HTTPPool) recordSelfURL(peer string) {
	u, ok := parsePeer(peer)
	p.mu.Lock()
	if !ok || p.urls.aliases[peer] {
		p.mu.Unlock()
		return
	}
	if len(p.urls.aliases) == 0 {
		p.urls.advertised = u
		p.urls.known = true
		p.prefix = u.prefix
	}
	p.urls.aliases[peer] = true
	p.mu.Unlock()

	p.r.bindMu.Lock()
	defer p.r.bindMu.Unlock()
	if p.state.backend != nil && p.r.ctx.Err() == nil {
		p.reconcileLocked()
	}
}

// checkSelfURL checks the URL that was passed to NewHTTPPool. It returns an
// error in two cases:
//
//   - The URL is in the peer list but is invalid.
//   - The URL is not in the peer list, but another listed URL leads to this
//     process.
func (p *HTTPPool) checkSelfURL() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var aliases []string
	for _, peer := range p.peers {
		if peer == p.self {
			if _, ok := parsePeer(peer); !ok {
				return fmt.Errorf("NewHTTPPool: self %q is not a valid base URL; "+
					"use the URL at which peers reach this process, such as http://10.0.0.1:8000",
					p.self)
			}
			return nil
		}
		if p.urls.aliases[peer] {
			aliases = append(aliases, peer)
		}
	}
	if len(aliases) == 0 {
		return nil
	}
	return fmt.Errorf("NewHTTPPool: self %q is not in the peer list, but %s is an address of this process; "+
		"pass the same URL to NewHTTPPool and Set", p.self, strings.Join(aliases, " and "))
}
