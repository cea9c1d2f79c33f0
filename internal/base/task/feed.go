package task

import (
	"context"
	"sync/atomic"
)

// A Feed passes values to a function of the program's own, one after the other, in their order.
// When too many wait the oldest are dropped for newer ones. It may be used concurrently.
type Feed[T any] struct {
	queue   chan T
	dropped atomic.Uint64
}

// NewFeed returns an empty Feed that buffers up to size values.
func NewFeed[T any](size int) *Feed[T] { return &Feed[T]{queue: make(chan T, size)} }

// Push adds a value. It waits for nothing, so locks may be held.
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

// Drop counts a value that was not passed on.
func (f *Feed[T]) Drop() { f.dropped.Add(1) }

// Dropped returns how many values were never passed on.
func (f *Feed[T]) Dropped() uint64 { return f.dropped.Load() }

// Run passes the values on until ctx ends. All that wait are passed in one call of running, as one
// of the function that is named. What pass panics with is reported through report, and the next
// value is passed.
func (f *Feed[T]) Run(ctx context.Context, running *Calls, fn Func, deliver func(T), report func(*PanicError)) {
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
