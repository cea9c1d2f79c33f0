package group

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A pod that has vanished never returns at its address, so its death is never proven.
// A leader therefore gives up on a member that has not requested a lease for
// Settings.DeadAfter. The member's data becomes void, and the member loses its vote if
// enough voters remain; see voters.go. The member may only be partitioned, so it does
// not count as dead in a recovery, and it may rejoin.

// minVoters is the number below which expiries do not shrink the voters.
const minVoters = 3

// recordTick records that the leader is running. After a pause it restarts all
// countdowns, because it could not have received a request.
func (l *Tracker) recordTick(g *protocol.Group, now time.Duration) {
	if now-l.lastTick > g.Lease {
		l.resumedAt = now
	}
	l.lastTick = now
}

// hasExpired reports whether this leader has waited for a member for g.DeadAfter.
func (l *Tracker) hasExpired(g *protocol.Group, id uint64, now time.Duration) bool {
	since := max(l.electedAt, l.resumedAt)
	if r := l.records[id]; r != nil {
		since = max(since, r.lastRenewal)
	}
	return g.DeadAfter > 0 && now-since-g.Lease >= g.DeadAfter && g.Current().Find(id) == nil
}

// expireData adds the expired members that may have data to g.Expired. g.Epochs must
// not be shared with another state.
//
// An expiry starts a new epoch, because a transfer is valid only within one epoch.
// Otherwise one owner could restart a shard empty while another owner copies the shard
// from the member, which has just returned.
func (l *Tracker) expireData(g *protocol.Group, now time.Duration) {
	holders := protocol.Group{Epochs: g.Epochs, Former: g.Former}
	next := protocol.Epoch{Number: g.Current().Number + 1, Members: g.Current().Members}
	for _, m := range holders.Listed() {
		id := m.Incarnation
		if !l.hasExpired(g, id, now) || g.HasGivenUp(id) || slices.Contains(g.Dead, id) {
			continue
		}
		if g.Current().Number != next.Number && !appendEpoch(g, next) {
			return
		}
		others := slices.DeleteFunc(slices.Clone(g.Expired),
			func(e protocol.Expiry) bool { return e.Incarnation == id })
		g.Expired = append(others, protocol.Expiry{Incarnation: id, Epoch: next.Number})
	}
}

// logExpiries logs the expiries that next adds to this member's latest state. g.mu must
// be held.
func (g *Group) logExpiries(next *protocol.Group) {
	for _, e := range next.Expired {
		if m, ok := g.find(e.Incarnation); ok && g.latest != nil && e.Epoch > g.latest.Current().Number {
			g.Warn("consensus group gave up on an unreachable member", "peer", m.String(), "duration", next.DeadAfter)
		}
	}
}
