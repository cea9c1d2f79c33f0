package groupcache

import (
	"context"

	"github.com/peercache/peercache"
)

// The roles that this process can have in the cluster.
const (
	roleMember = iota
	roleClient
)

// role returns whether the current peer list makes this process a member or a
// client. The second result is false if the list has no usable entry. That
// happens if the list is empty, or if its only entry is p.self and that URL is
// invalid.
func (p *HTTPPool) role() (role int, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	role = roleClient
	for _, peer := range p.peers {
		switch {
		case p.urls.known && p.isSelfLocked(peer):
			return roleMember, true
		case peer != p.self:
			ok = true
		}
	}
	return role, ok
}

// isSelfLocked reports whether the given peer URL refers to this process. p.mu
// must be held.
func (p *HTTPPool) isSelfLocked(peer string) bool {
	if peer == p.self || p.urls.aliases[peer] {
		return true
	}
	u, ok := parsePeer(peer)
	return ok && p.urls.known && u.addr == p.urls.advertised.addr
}

// reconcileLocked makes this process a member or a client, as the peer list
// specifies. Slow steps, such as a handoff, continue in the background.
// p.r.bindMu must be held.
func (p *HTTPPool) reconcileLocked() {
	role, ok := p.role()
	switch {
	case !ok:
		// The peer list has no usable entry, so keep the current backend.
	case p.state.backend == nil:
		p.startFirstBackendLocked(role)
	case p.state.backend.client == (role == roleClient):
		p.state.backend.node.Rediscover()
	case role == roleClient:
		p.becomeClientLocked()
	default:
		p.startTransitionLocked()
	}
	p.startProbingLocked()
}

// discover implements peercache.Config.Discover by returning the addresses in
// the peer list. Invalid URLs are passed through unchanged so that the node
// reports them in its Stats.
func (p *HTTPPool) discover(context.Context) ([]string, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	addrs := make([]string, len(p.peers))
	for i, peer := range p.peers {
		addrs[i] = peer
		if u, ok := parsePeer(peer); ok {
			addrs[i] = u.addr
		}
	}
	return addrs, nil
}

// startBackendLocked starts a node with the given role. p.r.bindMu must be
// held.
func (p *HTTPPool) startBackendLocked(role int) (*backend, error) {
	cfg := *p.state.config()
	cfg.Listen = ""
	cfg.Listener = nil
	cfg.Join = nil
	cfg.TLS = nil
	cfg.Path = p.nodePath()
	cfg.Discover = p.discover
	cfg.DialContext = p.dial
	cfg.Client = role == roleClient
	cfg.Advertise = ""
	if role == roleMember {
		p.mu.Lock()
		cfg.Advertise = p.urls.advertised.addr
		p.mu.Unlock()
	}
	b, err := p.r.newBackendLocked(cfg, p)
	p.state.startErr = err
	if err != nil {
		return nil, err
	}
	if role == roleMember {
		p.inbound.Store(b.node)
	}
	return b, nil
}

// startFirstBackendLocked starts the pool's first node and moves all groups
// from the standalone node to the new node. p.r.bindMu must be held.
func (p *HTTPPool) startFirstBackendLocked(role int) {
	if b, err := p.startBackendLocked(role); err == nil {
		p.state.backend = b
		p.r.rebindAllLocked(b)
		p.r.closeStandaloneLocked()
	}
}

// becomeClientLocked immediately moves all groups to a new client node, so the
// next Get goes to the other members. The old member node hands off its data in
// the background and serves peers until it is done. p.r.bindMu must be held.
func (p *HTTPPool) becomeClientLocked() {
	next, err := p.startBackendLocked(roleClient)
	if err != nil {
		return
	}
	next.previous = p.state.backend
	p.state.retiring = append(p.state.retiring, p.state.backend)
	p.state.backend = next
	p.r.rebindAllLocked(next)
	p.startTransitionLocked()
}

// startTransitionLocked starts runTransition in a goroutine unless it is
// already running. p.r.bindMu must be held.
func (p *HTTPPool) startTransitionLocked() {
	if !p.state.transitioning {
		p.state.transitioning = true
		p.r.wg.Go(p.runTransition)
	}
}

// runTransition runs until this process's role matches the latest peer list. It
// shuts down replaced backends and, if necessary, promotes the process from
// client to member. The client node stays in use until the member node is
// ready. A new member node starts only after the previous member node has left,
// because both use the same address.
func (p *HTTPPool) runTransition() {
	p.r.bindMu.Lock()
	defer p.r.bindMu.Unlock()
	for {
		if len(p.state.retiring) > 0 {
			p.retireLocked(p.state.retiring[0])
			p.state.retiring = p.state.retiring[1:]
			continue
		}
		if p.r.ctx.Err() != nil {
			break
		}
		if role, ok := p.role(); !ok || role == roleClient || !p.state.backend.client || !p.becomeMemberLocked() {
			break
		}
	}
	p.state.transitioning = false
}

// retireLocked hands off the data of b's node and closes the node. The caller
// must hold p.r.bindMu, which retireLocked releases during the handoff.
func (p *HTTPPool) retireLocked(b *backend) {
	p.r.bindMu.Unlock()
	ctx, cancel := context.WithTimeout(p.r.ctx, leaveTimeout)
	b.node.Shutdown(ctx)
	b.logs.Close()
	cancel()
	p.inbound.CompareAndSwap(b.node, nil)
	close(b.closed)
	p.r.bindMu.Lock()
}

// becomeMemberLocked starts a member node and moves all groups to it, unless a
// concurrent Set has made this process a client again. It reports whether the
// node could be started. The caller must hold p.r.bindMu, which
// becomeMemberLocked releases while it waits for the node to become ready.
func (p *HTTPPool) becomeMemberLocked() bool {
	next, err := p.startBackendLocked(roleMember)
	if err != nil {
		return false
	}
	if client := p.state.backend; client.hasOwners() {
		p.r.bindMu.Unlock()
		ctx, cancel := context.WithTimeout(p.r.ctx, joinTimeout)
		next.node.WaitReady(ctx)
		cancel()
		p.r.bindMu.Lock()
	}
	if role, _ := p.role(); role == roleClient {
		p.state.retiring = append(p.state.retiring, next)
		return true
	}
	p.state.retiring = append(p.state.retiring, p.state.backend)
	p.state.backend = next
	p.r.rebindAllLocked(next)
	return true
}

// getWithSource calls GetWithSource on the group's cache, with special handling for a
// process that has just changed from member to client. The process's old member
// node still owns keys until it has left the cluster, but should no longer load
// them. On a miss for such a key, getWithSource waits up to joinTimeout for the old
// node to leave, so that another member loads the key.
func (b *binding) getWithSource(ctx context.Context, key string) (string, peercache.Source, error) {
	previous := b.backend.previous
	if previous == nil || previous.isClosed() {
		return b.cache.GetWithSource(ctx, key)
	}
	owners := b.backend.node.Owners(cacheName(b.group.name), key)
	if len(owners) == 0 || owners[0].Incarnation != previous.node.Self().Incarnation {
		return b.cache.GetWithSource(ctx, key)
	}
	if value, ok, err := b.cache.Lookup(ctx, key); ok && err == nil {
		return value, peercache.SourcePeer, nil
	}
	waitCtx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	select {
	case <-previous.closed:
	case <-waitCtx.Done():
	}
	return b.cache.GetWithSource(ctx, key)
}
