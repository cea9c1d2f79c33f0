package membership

import (
	"context"
	"sync"
	"time"
)

// Joining through a seed costs both nodes a few connections and an exchange of
// their member lists. The seeds are often all members of the cluster, as with a
// Kubernetes service. If every node joined through every seed, a simultaneous
// start would cost time in proportion to the cube of the cluster size. A node
// therefore contacts only a few seeds at a time, and skips the seeds that the
// earlier exchanges have shown to be members.

const (
	// maxActiveJoins is the number of seeds that a node contacts at once while
	// seeds respond promptly.
	maxActiveJoins = 3
	// joinStagger is the longest time for which an attempt counts toward
	// maxActiveJoins, excluding scheduler lag. Attempts on unreachable seeds
	// thus overlap instead of timing out one after another, as in Happy
	// Eyeballs (RFC 8305).
	joinStagger = 100 * time.Millisecond
)

// A joinPacer limits the attempts to join through seeds. Use newJoinPacer to
// create one. It is safe for concurrent use.
type joinPacer struct {
	ms     *Membership
	active chan struct{} // semaphore with maxActiveJoins slots

	// mu guards the fields below.
	mu      sync.Mutex
	rejoins uint32 // rejoin count of this node when resyncs was last reset
	resyncs int    // number of known members contacted since the last pause
}

func newJoinPacer(ms *Membership) *joinPacer {
	return &joinPacer{ms: ms, active: make(chan struct{}, maxActiveJoins)}
}

// admit waits until this node may join through addr. It returns false if there
// is no need to, because addr belongs to a known member. Otherwise the caller
// must call done when its attempt has ended. If ctx is done, admit stops
// waiting but reports no error; the caller's attempt then fails with the error
// of ctx.
func (p *joinPacer) admit(ctx context.Context, addr string) (done func(), ok bool) {
	known := p.ms.knowsAddr(addr)
	if known && (!p.ms.shards.IsRejoining() || !p.needsResync(ctx, addr)) {
		return nil, false
	}
	select {
	case p.active <- struct{}{}:
	case <-ctx.Done():
		return func() {}, known || !p.ms.knowsAddr(addr)
	}
	if !known && p.ms.knowsAddr(addr) {
		<-p.active
		return nil, false
	}
	holding, done := p.ms.local.Lag.WithTimeout(ctx, joinStagger)
	context.AfterFunc(holding, func() { <-p.active })
	return done, true
}

// needsResync reports whether a node that has just been paused must contact
// addr, although the address belongs to a known member. The node exchanges its
// member list with a few members in order to learn about changes during the
// pause. After maxActiveJoins such exchanges, it contacts an address only if the
// known member cannot be reached there, because a different process may have taken
// over the address.
func (p *joinPacer) needsResync(ctx context.Context, addr string) bool {
	for _, m := range p.ms.peers.Members() {
		if m.Addr != addr {
			continue
		}
		if _, err := p.ms.peers.Conn(ctx, m); err != nil {
			return true
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		if rejoins := p.ms.local.Rejoins.Load(); rejoins != p.rejoins {
			p.rejoins = rejoins
			p.resyncs = 0
		}
		p.resyncs++
		return p.resyncs <= maxActiveJoins
	}
	return true
}

// knowsAddr reports whether addr is the address of another member.
//
// Once gossip runs, knowsAddr consults gossip instead of the view. The view may
// be slightly older. While the node is announcing itself, the view also lists
// members that the node learned by polling a seed and that gossip does not know
// yet.
func (ms *Membership) knowsAddr(addr string) bool {
	if g := ms.gossip.Load(); g != nil {
		return g.HasAddr(addr)
	}
	return ms.peers.KnowsAddr(addr)
}
