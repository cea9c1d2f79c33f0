package membership

import (
	"fmt"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A node that the program serves is told by others which members there are until it is announced
// itself. While no member tells it anything, because it is the first or because it cannot be
// reached where it would be announced, it goes by a table of its own, of itself alone: what it
// loads it keeps.
//
// It takes no writes then: when it meets the others it forgets what it has, and a write that was
// acknowledged must not be forgotten so.

// sole reports whether this node is such a one. The first round of seeds is to
// end first, as it is for a node that listens itself.
func (ms *Membership) isIsolated() bool {
	if ms.cfg.Client || !ms.firstRoundDone.Load() || ms.announced.Load() {
		return false
	}
	polled := ms.polled.Load()
	return polled == nil || len(*polled) == 0
}

// selfInView is this node as its own view has it before the node is announced.
func (ms *Membership) selfInView(self protocol.NodeMeta) protocol.NodeMeta {
	switch {
	case ms.cfg.Standalone:
	case !ms.isIsolated():
		self.ClockSkewed = true
	case self.State == ring.Joining:
		self.State = ring.Active
	}
	return self
}

// RefuseSole returns why this node takes no write now; nil: it does.
func (ms *Membership) CheckWritable() error {
	if !ms.isIsolated() {
		return nil
	}
	return fmt.Errorf("%w: no owner took it: this node is not announced and knows of no member", protocol.ErrUnavailable)
}

// meetsNobody ends the joining of a node that has just been announced to no
// one, before its view is made of the members of gossip: its table stays what
// it is.
func (ms *Membership) activateIfAlone() {
	if g := ms.gossip.Load(); len(g.Members()) <= 1 {
		ms.becomeActive()
		ms.local.View.Notify() // the view stays what it is, and the node is ready
	}
}
