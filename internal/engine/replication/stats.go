package replication

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// took counts writes that began at some time, and notes how long they took.
func (wr *Writer) recordResults(ns *store.Namespace, start clock.Instant, writes []*Write) {
	RecordStats(ns, wr.local.Pauses.Since(start), writes)
	if wr.OnAcknowledged == nil {
		return
	}
	for _, w := range writes {
		if w.Err != nil || w.KeepTTL { // then that is not known here
			continue
		}
		lifetime := w.TTL
		if w.Idle != 0 && (lifetime == 0 || w.Idle < lifetime) {
			lifetime = w.Idle
		}
		wr.OnAcknowledged(ns.Name, w.Key, w.version, lifetime)
	}
}

// Count counts writes that have an outcome, and took a time.
func RecordStats(ns *store.Namespace, elapsed time.Duration, writes []*Write) {
	t := ns.Timings.Load()
	for _, w := range writes {
		o := store.SetOK
		if w.Flags&protocol.FlagTombstone != 0 {
			o = store.DeleteOK
		}
		switch {
		case w.Err == nil:
		case errors.Is(w.Err, protocol.ErrConflict):
			o += store.SetConflict - store.SetOK
		default:
			o += store.SetError - store.SetOK
		}
		t.RecordRequest(o, elapsed, 1)
	}
}
