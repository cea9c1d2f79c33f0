package store

import "sync"

// A memAccount tracks the memory overhead of a namespace or registration, that
// is, the bytes it uses in addition to its entries. The overhead counts toward
// the node's memory limit only while the account is open. A memAccount is safe
// for concurrent use.
type memAccount struct {
	// report receives each change in overhead, which is negative when memory is
	// freed. It must be called with no lock held.
	report func(bytes int64)

	mu     sync.Mutex
	used   int64 // total overhead in bytes; guarded by mu
	closed bool  // guarded by mu
}

// AddOverhead adds bytes to the account and reports the change to the node. The
// caller must not hold any lock.
func (a *memAccount) AddOverhead(bytes int64) { a.report(a.record(bytes)) }

// record adds bytes to the account. It returns the amount that the caller must
// report to the node, which is 0 if the account is closed.
func (a *memAccount) record(bytes int64) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.used += bytes
	if a.closed {
		return 0
	}
	return bytes
}

// close stops the account from counting toward the node's memory limit. It
// returns the account's total, which the caller must subtract from the node's
// overhead.
func (a *memAccount) close() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = true
	return a.used
}

// reopen makes a closed account count toward the node's memory limit again. It
// returns the account's total, which the caller must add to the node's
// overhead.
func (a *memAccount) reopen() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = false
	return a.used
}
