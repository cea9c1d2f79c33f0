package task

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// maxQueuedRecords is the capacity of a LogQueue.
const maxQueuedRecords = 1024

// A LogQueue passes log records to the application's handlers, in order and on
// a separate goroutine, so that logging never blocks. When the queue is full,
// the oldest record is dropped, and a warning later marks the gap. If a handler
// panics or calls runtime.Goexit, only its current record is lost.
//
// A LogQueue is safe for concurrent use, and the zero value is ready to use. It
// has a goroutine only while it has records.
type LogQueue struct {
	abandoned atomic.Bool // whether Close has stopped waiting for a handler
	dropped   atomic.Uint64
	// skipDebug is set while the queue waits for a handler that ignores debug
	// records. Such records would only displace the wanted records.
	skipDebug atomic.Bool

	mu       sync.Mutex
	closed   bool
	records  []queuedRecord
	reported uint64        // value of dropped at the last warning
	drained  chan struct{} // closed when the goroutine exits; nil if there is none
}

type queuedRecord struct {
	record  slog.Record
	handler queueHandler
}

// Logger returns a logger that writes to the given logger through q. It copies
// string attributes, which may therefore borrow a buffer. Other attributes, such
// as errors, slices and groups, must not change after they have been logged.
func (q *LogQueue) Logger(to *slog.Logger) *slog.Logger {
	if to.Handler() == slog.DiscardHandler {
		return to
	}
	return slog.New(queueHandler{queue: q, base: to.Handler(), derive: to.Handler})
}

// Dropped returns the number of records that did not fit in the queue.
func (q *LogQueue) Dropped() uint64 { return q.dropped.Load() }

// Close waits up to [CloseGrace] for the queued records to be handled. It
// discards the remaining records and all later ones. A handler may call Close.
func (q *LogQueue) Close() {
	q.mu.Lock()
	q.closed = true
	drained := q.drained
	q.mu.Unlock()
	if drained == nil || q.abandoned.Load() {
		return
	}
	select {
	case <-drained:
	case <-time.After(CloseGrace):
		q.abandoned.Store(true)
	}
}

func (q *LogQueue) push(r queuedRecord) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return
	}
	if len(q.records) == maxQueuedRecords {
		q.records = q.records[1:]
		q.dropped.Add(1)
	}
	q.records = append(q.records, r)
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.deliverNext()
	}
}

// pop removes the oldest record, and returns it with the number of records that
// were dropped before it. If ok is false, the queue's goroutine must exit.
func (q *LogQueue) pop() (r queuedRecord, gap uint64, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.records) == 0 || q.abandoned.Load() {
		q.records = nil
		q.skipDebug.Store(false) // The handler's level may change.
		close(q.drained)
		q.drained = nil
		return r, 0, false
	}
	r = q.records[0]
	q.records = q.records[1:]
	gap = q.dropped.Load() - q.reported
	q.reported += gap
	return r, gap, true
}

// deliverNext delivers the oldest record. It continues on a new goroutine,
// because the handler may end the current one.
func (q *LogQueue) deliverNext() {
	r, gap, ok := q.pop()
	if !ok {
		return
	}
	defer func() {
		_ = recover() // There is no other log to report the panic to.
		go q.deliverNext()
	}()
	q.skipDebug.Store(!r.handler.base.Enabled(context.Background(), slog.LevelDebug))
	if gap > 0 {
		warning := slog.NewRecord(r.record.Time, slog.LevelWarn, "log records dropped", 0)
		warning.AddAttrs(slog.Uint64("records", gap))
		r.handler.deliver(warning)
	}
	r.handler.deliver(r.record)
}

// A queueHandler is the [slog.Handler] of a LogQueue. Any method of the
// application's handler may block, so only the queue's goroutine calls them.
type queueHandler struct {
	queue  *LogQueue
	base   slog.Handler        // the application's handler
	derive func() slog.Handler // returns base with this handler's attributes and groups
}

// deliver passes r to the application's handler.
func (h queueHandler) deliver(r slog.Record) {
	ctx := context.Background()
	if !h.base.Enabled(ctx, r.Level) {
		return
	}
	next := h.derive()
	if !h.queue.abandoned.Load() { // The calls above may have outlasted Close.
		_ = next.Handle(ctx, r)
	}
}

// Enabled implements [slog.Handler]. The exact check is left to deliver.
func (h queueHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level > slog.LevelDebug || !h.queue.skipDebug.Load()
}

// Handle implements [slog.Handler].
func (h queueHandler) Handle(_ context.Context, r slog.Record) error {
	owned := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for attr := range r.Attrs {
		if attr.Value.Kind() == slog.KindString {
			attr.Value = slog.StringValue(strings.Clone(attr.Value.String()))
		}
		owned.AddAttrs(attr)
	}
	h.queue.push(queuedRecord{owned, h})
	return nil
}

// WithAttrs implements [slog.Handler].
func (h queueHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	parent := h.derive
	// A handler owns the slice that it receives, and may modify it.
	h.derive = func() slog.Handler { return parent().WithAttrs(slices.Clone(attrs)) }
	return h
}

// WithGroup implements [slog.Handler].
func (h queueHandler) WithGroup(name string) slog.Handler {
	parent := h.derive
	h.derive = func() slog.Handler { return parent().WithGroup(name) }
	return h
}
