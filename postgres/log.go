package postgres

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"
)

const (
	maxQueuedRecords = 256
	logFlushTimeout  = time.Second
)

// A logQueue passes records to the application's handler on a separate goroutine, so that a
// blocked log delays no invalidation. The queue of a node is not available to this module.
type logQueue struct {
	records          chan slog.Record
	dropped          atomic.Uint64 // records that have not been reported as dropped yet
	closing, flushed chan struct{}
}

// newLogQueue returns a queue that adds the slot's name to each record. The caller must call Close.
func newLogQueue(to *slog.Logger, slot string) *logQueue {
	q := &logQueue{
		records: make(chan slog.Record, maxQueuedRecords),
		closing: make(chan struct{}),
		flushed: make(chan struct{}),
	}
	go func() { q.run(to.With("slot", slot).Handler()) }()
	return q
}

func (q *logQueue) Info(msg string, args ...any) { q.push(slog.LevelInfo, msg, args) }

func (q *logQueue) Warn(msg string, args ...any) { q.push(slog.LevelWarn, msg, args) }

func (q *logQueue) push(level slog.Level, msg string, args []any) {
	r := slog.NewRecord(time.Now(), level, msg, 0)
	r.Add(args...)
	select {
	case q.records <- r:
	default:
		q.dropped.Add(1)
	}
}

func (q *logQueue) run(handler slog.Handler) {
	defer close(q.flushed)
	for {
		select {
		case r := <-q.records:
			deliver(handler, r)
			if len(q.records) == 0 && q.dropped.Load() > 0 {
				q.Warn("log records dropped", "records", q.dropped.Swap(0))
			}
		case <-q.closing:
			if len(q.records) == 0 {
				return
			}
		}
	}
}

func deliver(handler slog.Handler, r slog.Record) {
	defer func() { _ = recover() }() // There is no other log to report a panic to.
	if handler.Enabled(context.Background(), r.Level) {
		_ = handler.Handle(context.Background(), r)
	}
}

// Close waits up to logFlushTimeout for the queued records. It must be called only once.
func (q *logQueue) Close() {
	close(q.closing)
	select {
	case <-q.flushed:
	case <-time.After(logFlushTimeout):
	}
}
