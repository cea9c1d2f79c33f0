package task

import (
	"context"
	"sync/atomic"
)

// A Feed is a bounded queue that delivers values to a user callback, in order
// and one at a time. When the queue is full, the oldest value is dropped. A
// Feed is safe for concurrent use.
type Feed[T any] struct {
	queue   chan T
	dropped atomic.Uint64
}

// NewFeed returns an empty Feed that buffers up to size values.
func NewFeed[T any](size int) *Feed[T] { return &Feed[T]{queue: make(chan T, size)} }

// Push adds v to the queue. It never blocks, so it may be called with locks
// held.
func (f *Feed[T]) Push(v T) {
	for {
		select {
		case f.queue <- v:
			return
		default:
		}
		select {
		case <-f.queue:
			f.dropped.Add(1)
		default:
		}
	}
}

// Drop counts a value that the caller discarded instead of pushing it.
func (f *Feed[T]) Drop() { f.dropped.Add(1) }

// Dropped returns the number of values that have been dropped.
func (f *Feed[T]) Dropped() uint64 { return f.dropped.Load() }

// Run calls deliver for each queued value until ctx is done. Consecutive values
// are delivered on one goroutine, which is registered as callback fn in the
// given Callbacks. If deliver panics, Run passes the panic to the report
// function and continues with the next value.
func (f *Feed[T]) Run(ctx context.Context, running *Callbacks, fn Func, deliver func(T), report func(*PanicError)) {
	for {
		var next T
		select {
		case <-ctx.Done():
			return
		case next = <-f.queue:
		}
		done := Call(running, fn, func() struct{} {
			for ctx.Err() == nil {
				deliver(next)
				select {
				case next = <-f.queue:
				default:
					return struct{}{}
				}
			}
			return struct{}{}
		}, report)
		if _, ok := Await(ctx, done, 0); !ok {
			return
		}
	}
}
