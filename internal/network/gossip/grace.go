package gossip

import "time"

// A member that memberlist calls dead had its time to object by the clock. If
// this process was late meanwhile, the objection may have come and not been
// read, or the accusation may not have been sent:
//
//  1. Thousands of callers make this process late. 2. It reads neither the
//     answers to its probes in time nor the objections. 3. Its timers run.
//
// So the member is overdue: it stays in the list for as long as this process was
// late. Memberlist has it as dead meanwhile and takes it back as soon as it
// objects.

// late returns for how much of the last time this process was late.
func (g *Gossip) schedulerLag(window time.Duration) time.Duration {
	if !g.callbacks.Enter() {
		return 0
	}
	defer g.callbacks.Leave()
	return g.cfg.SchedulerLag(window)
}

// downLater takes a member out of the list once it was overdue for some time,
// unless it has objected: its entry is then another one.
func (g *Gossip) markDownAfter(name string, e *entry, after time.Duration) {
	time.AfterFunc(after, func() {
		if g.lifecycle.ctx.Err() != nil || !g.table.stillInGrace(name, e) {
			return
		}
		g.table.markDown(name)
		g.signalChange()
	})
}

// setOverdue keeps a dead member in the list and returns its entry; nil if it is
// not in the list any more, or left on purpose.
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

// stillOverdue reports whether an entry is in the list and overdue.
func (t *table) stillInGrace(name string, e *entry) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.members[name] == e && e.inGrace && e.live
}
