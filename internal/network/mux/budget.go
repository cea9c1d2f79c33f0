package mux

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"
)

// A Budget limits the total memory that a set of connections holds on behalf
// of their peers. When the budget is exhausted, it closes the connection whose
// peer has been stalled the longest, provided that the stall has lasted
// slowPeerTimeout. A stalled peer therefore keeps its memory only until another
// connection needs it.
//
// A nil *Budget imposes no limit. A Budget is safe for concurrent use.
type Budget struct {
	limit func() int

	mu            sync.Mutex        // guards the fields below
	used          int               // bytes held by all accounts
	accounts      map[*account]bool // accounts that hold at least one byte
	queue         []*waiter         // goroutines blocked in acquire, in FIFO order
	lastEvictScan time.Time         // time of the last scan by evictSlowest
}

// A waiter is a goroutine blocked in account.acquire.
type waiter struct {
	account *account
	n       int
	ready   chan struct{} // closed once the bytes are granted
}

// NewBudget returns a Budget whose size in bytes is the result of limit. The
// result may change over time. The limit function must not block.
func NewBudget(limit func() int) *Budget {
	return &Budget{limit: limit, accounts: make(map[*account]bool)}
}

// Used returns the number of bytes currently held.
func (b *Budget) Used() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.used
}

// An account tracks one connection's usage of a Budget.
type account struct {
	budget *Budget
	// stalledFor returns how long the peer has made no progress in sending or
	// reading the data that this account holds. It may lock Conn.mu.
	stalledFor func(now time.Duration) time.Duration
	abort      func()    // closes the connection
	start      time.Time // base time for the argument of stalledFor
	// shareDivisor limits the account to 1/shareDivisor of the budget, except
	// that a single reservation may be larger. Zero means no per-account limit.
	shareDivisor int
	held         int // bytes held; guarded by Budget.mu
}

// tryAcquire acquires n bytes without blocking and reports whether it
// succeeded. The total may exceed the budget by up to overdraft bytes.
func (t *account) tryAcquire(n, overdraft int) bool {
	b := t.budget
	if b == nil {
		return true
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.queue) > 0 || !t.fitsLocked(n, overdraft) {
		return false
	}
	t.addLocked(n)
	return true
}

// fitsLocked reports whether n more bytes fit in both the account's share and
// the budget.
func (t *account) fitsLocked(n, overdraft int) bool {
	limit := t.budget.limit()
	return t.withinShareLocked(n, limit) && (t.budget.used == 0 || t.budget.used+n <= limit+overdraft)
}

// withinShareLocked reports whether n more bytes fit in the account's share of
// the budget.
func (t *account) withinShareLocked(n, limit int) bool {
	return t.shareDivisor == 0 || t.held == 0 || t.held+n <= limit/t.shareDivisor
}

// acquire blocks until it has acquired n bytes. It returns ctx.Err() if ctx is
// done first. Waiters are served in FIFO order. The caller must not hold any
// lock.
func (t *account) acquire(ctx context.Context, n int) error {
	b := t.budget
	if t.tryAcquire(n, 0) {
		return nil
	}
	w := &waiter{account: t, n: n, ready: make(chan struct{})}
	b.mu.Lock()
	b.queue = append(b.queue, w)
	b.grantLocked() // bytes may have been released since tryAcquire
	b.mu.Unlock()
	ticker := time.NewTicker(slowPeerTimeout / 4)
	defer ticker.Stop()
	b.evictSlowest()
	for {
		select {
		case <-w.ready:
			return nil
		case <-ticker.C:
			b.evictSlowest()
			continue
		case <-ctx.Done():
		}
		b.mu.Lock()
		defer b.mu.Unlock()
		if i := slices.Index(b.queue, w); i >= 0 {
			b.queue = slices.Delete(b.queue, i, i+1)
		} else {
			t.addLocked(-n)
		}
		b.grantLocked()
		return ctx.Err()
	}
}

// grantLocked grants available bytes to waiters in FIFO order. It skips waiters
// whose connection has used up its share, so that they do not block other
// connections.
func (b *Budget) grantLocked() {
	for i := 0; i < len(b.queue); {
		w := b.queue[i]
		if !w.account.withinShareLocked(w.n, b.limit()) {
			i++
			continue
		}
		if !w.account.fitsLocked(w.n, 0) {
			return
		}
		w.account.addLocked(w.n)
		close(w.ready)
		b.queue = slices.Delete(b.queue, i, i+1)
	}
}

// adjust adds n bytes to the account regardless of the limit. A negative n
// releases bytes.
func (t *account) adjust(n int) {
	b := t.budget
	if b == nil || n == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	t.addLocked(n)
	if n < 0 && len(b.queue) > 0 {
		b.grantLocked()
	}
}

func (t *account) addLocked(n int) {
	t.budget.used += n
	t.held += n
	if t.held > 0 {
		t.budget.accounts[t] = true
	} else {
		delete(t.budget.accounts, t)
	}
}

// slowPeerTimeout is how long a peer may stall before its connection can be
// closed to free memory for other connections.
const slowPeerTimeout = 3 * time.Second

// evictInterval is the minimum time between two scans for a connection to
// evict. Calls to evictSlowest within the interval do nothing.
const evictInterval = 10 * time.Millisecond

// evictSlowest closes the connection whose peer has been stalled the longest,
// if the stall has lasted at least slowPeerTimeout. It reports whether it
// closed a connection. The caller must not hold any lock.
func (b *Budget) evictSlowest() bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	if time.Since(b.lastEvictScan) < evictInterval {
		b.mu.Unlock()
		return false
	}
	b.lastEvictScan = time.Now()
	all := slices.Collect(maps.Keys(b.accounts))
	b.mu.Unlock()
	var slowest *account
	longest := slowPeerTimeout
	for _, t := range all {
		if stalled := t.stalledFor(time.Since(t.start)); stalled >= longest {
			slowest = t
			longest = stalled
		}
	}
	if slowest == nil {
		return false
	}
	slowest.abort()
	return true
}
