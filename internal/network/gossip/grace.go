package gossip

import "time"

// Memberlist declares a suspect dead when a timer expires. If this process is
// overloaded, that can remove a healthy member:
//
//  1. Thousands of callers delay this process's goroutines.
//  2. The process does not send the accusation, or does not read acks and
//     refutations, in time.
//  3. The suspicion timer fires on schedule.
//
// The member therefore gets a grace period equal to the scheduler lag, during
// which it stays in the member list. Memberlist considers the member dead in
// the meantime, and revives it as soon as a refutation arrives.

// schedulerLag returns how much time this process spent overloaded during the
// given window, which ends now. It returns 0 after Close.
func (g *Gossip) schedulerLag(window time.Duration) time.Duration {
	if !g.callbacks.Enter() {
		return 0
	}
	defer g.callbacks.Leave()
	return g.cfg.SchedulerLag(window)
}

// markDownAfter removes a member from the member list when its grace period
// ends. If the member proves before then that it is alive, e is replaced by a
// new table entry and the member stays in the list.
func (g *Gossip) markDownAfter(name string, e *entry, after time.Duration) {
	time.AfterFunc(after, func() {
		if g.lifecycle.ctx.Err() != nil || !g.table.stillInGrace(name, e) {
			return
		}
		g.table.markDown(name)
		g.signalChange()
	})
}

// startGrace starts the grace period of a member that memberlist has declared
// dead, and returns its entry. It returns nil if the member is not live or left
// gracefully.
func (t *table) startGrace(name string) *entry {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[name]
	if e == nil || !e.live || e.left {
		return nil
	}
	e.inGrace = true
	return e
}

// stillInGrace reports whether e is still the member's current entry and is in
// its grace period.
func (t *table) stillInGrace(name string, e *entry) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.members[name] == e && e.inGrace && e.live
}
