package lease

import (
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file has the grantor's side of updates, which are invalidations that carry
// the new entry. See "Updates of copies" in docs/design/near-copies.md.

// maxUpdateBacklog is the size of a holder's queue, in bytes, from which the holder
// gets plain invalidations. Without a limit, the values could fill the memory, and
// make the queue time out on a slow link.
const maxUpdateBacklog = 64 << 10

// Update is like Invalidate, but offers the key's new entry to the holders, which
// stay in the key's row. The calls for a key must be in the order of its writes.
//
// encode returns the encoding of the entry. It is called at most once, with the
// directory's lock held, and only if the key has holders.
func (d *Directory) Update(cache, key string, encode func() []byte) {
	if !d.inUse.Load() {
		return
	}
	d.mu.Lock()
	defer d.unlock()
	r := d.findLocked(cache, key)
	if r == nil {
		return
	}
	now := d.opts.Now()
	inv := protocol.Invalidation{Cache: r.cache.name, Key: r.key}
	if r.missing || now >= r.expires || d.view.Primary(int(r.shard)) != d.opts.Self {
		d.invalidateLocked(r, inv, now)
		return
	}
	update := protocol.InvalidateItem{Invalidation: inv, Entry: encode()}
	d.unregisterLocked(r, func(h *holder) bool {
		if !h.takesUpdates() {
			d.enqueueLocked(h, protocol.InvalidateItem{Invalidation: inv}, now)
			return true
		}
		d.enqueueLocked(h, update, now)
		return false
	})
}

// takesUpdates reports whether the holder gets updates rather than plain
// invalidations.
func (h *holder) takesUpdates() bool {
	backlog := 0
	for _, b := range h.queue {
		backlog += b.size
	}
	return !h.removed && h.subscription != 0 && backlog < maxUpdateBacklog
}

// markRegrantedLocked records that h has been granted the key of r, in the pending
// batches that have the key. The holder's reply to such a batch may be older than
// its new copy:
//
//  1. The holder has no copy and declines an update. The reply is delayed.
//  2. The holder fetches the key again, and keeps a copy.
//  3. The reply arrives. If the holder left the row now, it would miss all
//     further writes.
func (d *Directory) markRegrantedLocked(h *holder, r *row) {
	if len(h.queue) == 0 {
		return
	}
	for _, b := range d.pending[protocol.Invalidation{Cache: r.cache.name, Key: r.key}] {
		if b.holder == h {
			b.regranted = true
		}
	}
}

// removeDeclinedLocked removes the holder of a confirmed batch from the rows of the
// updates that its reply declines. It is always safe to ignore the reply, because
// the holder then declines the next updates too.
func (d *Directory) removeDeclinedLocked(b *Batch, reply []byte) {
	declined, err := protocol.ReadDeclined(reply, len(b.items))
	if err != nil || b.regranted {
		return
	}
	for _, i := range declined {
		item := &b.items[i]
		if r := d.findLocked(item.Cache, item.Key); r != nil && len(item.Entry) > 0 {
			d.unregisterLocked(r, func(h *holder) bool { return h == b.holder || h.removed })
		}
	}
}

// findLocked returns the row of a key, or nil if the key has no holders.
func (d *Directory) findLocked(cache, key string) *row {
	if c := d.caches[cache]; c != nil {
		return c.rows[key]
	}
	return nil
}

// unregisterLocked calls leaves once for each holder in a row, and removes the
// holders for which it returns true. It removes the row if no holder remains.
func (d *Directory) unregisterLocked(r *row, leaves func(*holder) bool) {
	r.holders = slices.DeleteFunc(r.holders, leaves)
	if len(r.holders) == 0 {
		d.removeRowLocked(r)
	}
}
