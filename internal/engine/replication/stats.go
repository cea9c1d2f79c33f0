package replication

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// recordResults records the statistics of finished writes, and passes each
// write that succeeded to the auditor.
func (wr *Writer) recordResults(ns *store.Namespace, start clock.Instant, writes []*Write) {
	RecordStats(ns, wr.local.Pauses.Since(start), writes)
	if wr.auditor == nil {
		return
	}
	for _, w := range writes {
		// The lifetime of a KeepTTL write is unknown to the coordinator.
		if w.Err != nil || w.KeepTTL {
			continue
		}
		lifetime := w.TTL
		if w.Idle != 0 && (lifetime == 0 || w.Idle < lifetime) {
			lifetime = w.Idle
		}
		wr.auditor.RecordWrite(ns.Name, w.Key, w.version, lifetime)
	}
}

// RecordStats records the outcome and latency of finished writes in the
// statistics of ns.
func RecordStats(ns *store.Namespace, elapsed time.Duration, writes []*Write) {
	t := ns.Timings.Load()
	for _, w := range writes {
		o := store.SetOK
		if w.Flags&protocol.FlagTombstone != 0 {
			o = store.DeleteOK
		}
		switch {
		case w.Err == nil:
		case errors.Is(w.Err, protocol.ErrConflict), errors.Is(w.Err, protocol.ErrNotFound):
			o += store.SetConflict - store.SetOK
		default:
			o += store.SetError - store.SetOK
		}
		t.RecordRequest(o, elapsed, int64(1+w.Shared))
	}
}
