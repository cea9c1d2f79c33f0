package gossip

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"
)

// resendSuspicionsLoop runs once per Interval. For each peer that the local
// member suspects, it sends the suspect message directly to that peer, so that
// the peer can refute it.
//
// Memberlist broadcasts a suspicion once and repeats it only with the next
// probe of the suspect. In a cluster of ten members, that probe may come after
// the suspicion timeout. If the broadcast is lost, for example because one of
// the two members paused, a healthy member would be declared dead. Accusations
// raised by other members are resent by recordSender.
func (g *Gossip) resendSuspicionsLoop() {
	tick := time.NewTicker(g.timing.interval)
	defer tick.Stop()
	for {
		select {
		case <-g.lifecycle.ctx.Done():
			return
		case <-tick.C:
			for name, accusation := range g.table.suspects() {
				g.notifySuspect(name)
				g.send(name, accusation)
			}
		}
	}
}

func (g *Gossip) notifySuspect(name string) {
	if g.callbacks.Enter() {
		defer g.callbacks.Leave()
		g.cfg.OnSuspect(name)
	}
}

// reconnectLoop restores members that are running but are missing from the
// member list.
//
// Memberlist probes only live members. A member that was declared dead during a
// pause or partition would find out only at its next periodic push/pull, or
// never if it also considers all other members dead. reconnectLoop therefore
// starts a push/pull, which lets the peer see and refute the accusation, in two
// cases:
//
//   - A dead or unknown member has sent a packet. The push/pull is delayed by
//     at least one Interval, because gossip may restore the member first.
//   - Periodically, a random dead member is tried, until it is pruned from the
//     member table.
//
// Members that left gracefully are not contacted.
func (g *Gossip) reconnectLoop() {
	due := make(map[string]time.Time) // scheduled reconnects, by member name
	tick := time.NewTimer(g.reconnectDelay())
	defer tick.Stop()
	dueTimer := time.NewTimer(time.Hour)
	dueTimer.Stop()
	defer dueTimer.Stop()
	for {
		select {
		case <-g.lifecycle.ctx.Done():
			return
		case name := <-g.lost:
			// Add jitter so that a returning member is not contacted by all
			// other members at once.
			if _, ok := due[name]; !ok && len(due) < MaxStreams {
				delay := g.timing.interval * time.Duration(g.slowdown())
				due[name] = time.Now().Add(delay + rand.N(delay))
			}
		case <-dueTimer.C:
			for name, at := range due {
				if time.Now().Before(at) {
					continue
				}
				delete(due, name)
				g.reconnect(name)
			}
		case <-tick.C:
			g.table.prune(g.timing.retention)
			if name := g.table.randomLost(); name != "" {
				g.reconnect(name)
			}
			tick.Reset(g.reconnectDelay())
		}
		next := time.Time{}
		for _, at := range due {
			if next.IsZero() || at.Before(next) {
				next = at
			}
		}
		if !next.IsZero() {
			dueTimer.Reset(time.Until(next))
		}
	}
}

// reconnectDelay returns the jittered delay before the next periodic reconnect
// attempt.
func (g *Gossip) reconnectDelay() time.Duration {
	return (g.timing.reconnect + rand.N(g.timing.reconnect)) * time.Duration(g.slowdown())
}

// reconnect performs a push/pull (a full state exchange) with a peer that is
// missing from the member list. It does nothing if the peer is live again or
// the local member has left the cluster.
func (g *Gossip) reconnect(name string) {
	if g.left.Load() || !g.table.isLost(name) {
		return
	}
	ctx, cancel := context.WithTimeout(g.lifecycle.ctx, g.cfg.Timeout*time.Duration(g.slowdown()))
	defer cancel()
	if err := g.pushPull(ctx, Peer{Name: name, Addr: g.table.addr(name)}); errors.Is(err, ErrReplaced) {
		g.table.markReplaced(name)
	}
}
