package mux

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"
)

// A Budget bounds the bytes that connections which share it hold for their
// peers at a time. When there is no room, it breaks the connection of the peer
// that has kept its bytes waiting for the longest, if that is long: so a peer
// that does not go on takes room only until others need it. A nil Budget bounds
// nothing. It may be used concurrently.
type Budget struct {
	limit func() int

	mu            sync.Mutex
	used          int               // guarded by mu, like all below
	accounts      map[*account]bool // those that hold something
	queue         []*waiter         // for room, in turn
	lastEvictScan time.Time         // when relieve last looked
}

// A waiter waits for room.
type waiter struct {
	account *account
	n       int
	ready   chan struct{} // closed when it has it
}

// NewBudget returns a Budget of as many bytes as most returns, which may change
// and must not block.
func NewBudget(limit func() int) *Budget {
	return &Budget{limit: limit, accounts: make(map[*account]bool)}
}

// Used returns the bytes that are held.
func (b *Budget) Used() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.used
}

// A tab is what one connection holds of a Budget.
type account struct {
	budget       *Budget
	stalledFor   func(now time.Duration) time.Duration // how long the peer has kept what is held waiting; it may lock Conn.mu
	abort        func()                                // breaks the connection
	start        time.Time                             // what now is relative to
	shareDivisor int                                   // it holds at most the budget divided by that, or one thing; 0: no bound
	held         int                                   // guarded by Budget.mu
}

// take takes n bytes, if there is room; over says how many beyond the bound there
// may be.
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

// fitsLocked reports whether there is room.
func (t *account) fitsLocked(n, overdraft int) bool {
	limit := t.budget.limit()
	return t.withinShareLocked(n, limit) && (t.budget.used == 0 || t.budget.used+n <= limit+overdraft)
}

// ownFitsLocked reports whether the connection may hold n more.
func (t *account) withinShareLocked(n, limit int) bool {
	return t.shareDivisor == 0 || t.held == 0 || t.held+n <= limit/t.shareDivisor
}

// wait takes n bytes when there is room, in turn with the other goroutines that
// wait, or returns ctx's error. The caller holds no lock.
func (t *account) acquire(ctx context.Context, n int) error {
	b := t.budget
	if t.tryAcquire(n, 0) {
		return nil
	}
	w := &waiter{account: t, n: n, ready: make(chan struct{})}
	b.mu.Lock()
	b.queue = append(b.queue, w)
	b.grantLocked() // some may have been given back just now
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

// grantLocked gives the room there is to the goroutines that wait. One that
// waits for a connection that may hold no more does not hold up the others.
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

// force takes n bytes, or gives them back, whatever the bound.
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
	if t.held += n; t.held > 0 {
		t.budget.accounts[t] = true
	} else {
		delete(t.budget.accounts, t)
	}
}

// slowTime is how long a peer may keep what is held for it waiting when others
// need the room.
const slowPeerTimeout = 3 * time.Second

// relieveEvery is the least time between two searches for a connection to
// break. A goroutine that asks for room in between breaks none.
const evictInterval = 10 * time.Millisecond

// relieve breaks the connection of the peer that has kept its bytes waiting for
// the longest, and reports whether there is one. The caller holds no lock.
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
			slowest, longest = t, stalled
		}
	}
	if slowest == nil {
		return false
	}
	slowest.abort()
	return true
}
