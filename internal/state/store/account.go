package store

import "sync"

// An account is what a part of the store takes beside entries. It counts while it is open. It may be
// used concurrently.
type memAccount struct {
	report func(bytes int64) // told what is taken, less than nothing for what is given back, with no lock held

	mu     sync.Mutex
	used   int64 // guarded by mu
	closed bool  // guarded by mu
}

// Spend notes and pays what was taken. No lock may be held.
func (a *memAccount) AddOverhead(bytes int64) { a.report(a.record(bytes)) }

// charge notes what was taken, and returns what the caller is to pay for it.
func (a *memAccount) record(bytes int64) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.used += bytes
	if a.closed {
		return 0
	}
	return bytes
}

// close returns what the account comes to. It does not count any more, and the caller pays that back.
func (a *memAccount) close() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = true
	return a.used
}

// reopen lets a closed account count again. The caller pays what it returns.
func (a *memAccount) reopen() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = false
	return a.used
}
