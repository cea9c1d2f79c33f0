package task

import (
	"container/list"
	"time"
)

// A queue holds the waiters of one priority, and decides which waiter gets the next
// permit. The oldest and the newest waiter take turns:
//
//   - The turns of the oldest waiter prevent starvation. No call waits for more than twice
//     as many permits as it would in FIFO order.
//   - The turns of the newest waiter let new calls pass a backlog, as in adaptive LIFO
//     (Maurer, "Fail at Scale", ACM Queue 2015).
//
// Under overload, the oldest waiters are about to give up, and a permit would be wasted on
// them. Their turn goes to the oldest waiter that is not late; see isLate.
//
// All methods take constant amortized time. The zero value is an empty queue. A queue is
// not safe for concurrent use.
type queue struct {
	// The waiters form one sequence, oldest first, which starts in skipped and continues
	// in rest. A waiter moves to skipped when it loses a turn, so no later turn visits it
	// unless it is the oldest.
	skipped, rest list.List
	isNewestsTurn bool
	// observedTimeout is the age at which the oldest call last gave up, or 0 if no call has
	// since the queue was last empty. The queue measures it because a deadline does not show
	// when a caller will be canceled.
	observedTimeout time.Duration
}

// A queueEntry is the position of a waiter in a queue. It is zero if the waiter is not queued.
type queueEntry struct {
	list    *list.List
	element *list.Element
}

func (w *waiter) isQueued() bool { return w.entry.list != nil }

func (w *waiter) appendTo(l *list.List) { w.entry = queueEntry{l, l.PushBack(w)} }

func (w *waiter) leaveQueue() {
	w.entry.list.Remove(w.entry.element)
	w.entry = queueEntry{}
}

func (q *queue) isEmpty() bool { return q.skipped.Len() == 0 && q.rest.Len() == 0 }

// push adds w as the newest waiter.
func (q *queue) push(w *waiter, now time.Time) {
	if q.isEmpty() {
		q.isNewestsTurn = false
		q.observedTimeout = 0
	}
	w.since = now
	w.appendTo(&q.rest)
}

// pop removes and returns the waiter that gets the next permit. q must not be empty.
func (q *queue) pop(now time.Time) *waiter {
	var next *waiter
	if !q.isNewestsTurn {
		next = q.oldestNotLate(now)
	}
	if next == nil {
		next = firstWaiter(q.rest.Back(), q.skipped.Back())
	}
	q.isNewestsTurn = !q.isNewestsTurn
	next.leaveQueue()
	return next
}

// oldestNotLate returns the oldest waiter that is not late, or nil.
func (q *queue) oldestNotLate(now time.Time) *waiter {
	if w := firstWaiter(q.skipped.Front()); w != nil && !q.isLate(w, now) {
		return w
	}
	for {
		w := firstWaiter(q.rest.Front())
		if w == nil || !q.isLate(w, now) {
			return w
		}
		w.leaveQueue()
		w.appendTo(&q.skipped)
	}
}

// isLate reports whether w is likely to give up before its call has finished. That is the case
// if less than a third of the observed timeout is left, or too little time for two calls. A waiter
// that has outlasted that timeout by a third evidently has a longer one, and is no longer late.
func (q *queue) isLate(w *waiter, now time.Time) bool {
	left := q.observedTimeout - now.Sub(w.since)
	margin := q.observedTimeout / 3
	return q.observedTimeout != 0 && -margin < left && left < max(margin, 2*w.callTime)
}

// recordGiveUp records that the context of w has ended, either in the queue or after w has
// received its permit. Only the oldest call counts, because less patient calls leave the queue
// before they get the turn of the oldest waiter.
func (q *queue) recordGiveUp(w *waiter, now time.Time) {
	oldest := firstWaiter(q.skipped.Front(), q.rest.Front())
	if oldest == nil || !oldest.since.Before(w.since) {
		q.observedTimeout = now.Sub(w.since)
	}
}

// firstWaiter returns the waiter in the first element that is not nil, or nil.
func firstWaiter(elements ...*list.Element) *waiter {
	for _, e := range elements {
		if e != nil {
			return e.Value.(*waiter)
		}
	}
	return nil
}
