package lease

import "time"

// This file decides which holders are slow. A slow holder gets short leases, so that it
// neither delays writes for long nor loses its hits. See "Short leases" in
// docs/design/near-copies.md.

// The times for which a holder stays slow.
const (
	slowAfterTimeout = 5 * time.Second
	slowAfterStalls  = time.Minute
)

// MarkStalling gives short leases to a holder that a [StallDetector] has found. It reports
// whether the holder was not slow before.
func (d *Directory) MarkStalling(member uint64) bool {
	d.mu.Lock()
	defer d.unlock()
	wasSlow := d.isSlowLocked(member, d.opts.Now())
	d.markSlowLocked(member, slowAfterStalls)
	return !wasSlow
}

func (d *Directory) markSlowLocked(member uint64, length time.Duration) {
	d.slowUntil[member] = max(d.slowUntil[member], d.opts.Now()+length)
}

func (d *Directory) isSlowLocked(member uint64, now time.Duration) bool {
	return now < d.slowUntil[member] || d.view.IsAside(member)
}

// classifyLocked updates h.slow. A change starts a new epoch, because the polls of the
// aggregator do not cover a slow holder (rule S3).
func (d *Directory) classifyLocked(h *holder, now time.Duration) {
	if slow := d.isSlowLocked(h.member.Incarnation, now); slow != h.slow {
		h.slow = slow
		d.epoch++
	}
}
