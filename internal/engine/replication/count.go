package replication

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// took counts writes that began at some time, and notes how long they took.
func (wr *Writer) took(ns *store.Namespace, began clock.Moment, writes []*Write) {
	Count(ns, wr.local.Pauses.Since(began), writes)
	if wr.Confirmed == nil {
		return
	}
	for _, w := range writes {
		if w.Err != nil || w.KeepTTL { // then that is not known here
			continue
		}
		lives := w.Ttl
		if w.Idle != 0 && (lives == 0 || w.Idle < lives) {
			lives = w.Idle
		}
		wr.Confirmed(ns.Name, w.Key, w.version, lives)
	}
}

// Count counts writes that have an outcome, and took a time.
func Count(ns *store.Namespace, took time.Duration, writes []*Write) {
	t := ns.Times.Load()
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
		t.Took(o, took, 1)
	}
}
