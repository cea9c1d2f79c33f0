package clientconn

import (
	"errors"
	"fmt"
	"slices"
	"sync"
)

// In this package, an update is an increment, an expiry change or a deletion of one key.
// It reads the key before it writes the key, so it takes up to four round trips.
// Consecutive updates of the same kind are queued like reads and writes; see pipeline.go.
// The updates of each key then run in order, and different keys run concurrently.

const (
	maxQueuedUpdates = 32
	// workerBytes is the part of the buffer budget that is charged for each goroutine that
	// runs updates. It limits the number of such goroutines in the server.
	workerBytes = 64 << 10
	// MaxOverlappingValue is the size of the largest value that such a goroutine may write.
	// A write holds several copies of its value.
	MaxOverlappingValue = workerBytes / 4
)

// ErrRunAlone means that an update has changed nothing, because its value is larger than
// MaxOverlappingValue. The connection runs it again without other updates.
var ErrRunAlone = errors.New("update must run alone")

// An UpdateKind classifies updates. Consecutive updates run concurrently only if they have
// the same kind and different keys.
type UpdateKind uint8

// The kinds of updates.
const (
	CounterUpdate UpdateKind = iota // an increment or a change of the expiry time
	Deletion
)

// An Update is a request that changes one key, and has been parsed but not executed.
type Update interface {
	// Run executes the request. It may be called on any goroutine. Unless alone is set,
	// it may return ErrRunAlone.
	Run(alone bool) error
	// Reply writes the reply, given the result of Run. It is called on the connection's
	// goroutine.
	Reply(err error)
}

type queuedUpdate struct {
	Update
	key  string
	next *queuedUpdate // the following update of the same key, or nil
	done bool
	err  error
}

// IsPipelining reports whether the current request follows a queued update, or more input
// follows the request.
func (c *Conn) IsPipelining() bool { return len(c.pipeline.updates) > 0 || c.from < c.to }

// Update queues u. The caller must call RunQueued as described for Get.
func (c *Conn) Update(kind UpdateKind, key string, u Update) {
	p := &c.pipeline
	if len(p.updates) == 0 || len(p.updates) == maxQueuedUpdates || p.updateKind != kind {
		c.RunQueued()
	}
	p.updateKind = kind
	p.updates = append(p.updates, queuedUpdate{Update: u, key: key})
}

func (c *Conn) runUpdates() {
	updates := c.pipeline.updates
	c.pipeline.updates = updates[:0]
	defer clear(updates)

	var firsts []*queuedUpdate // the first update of each key
	for i := range slices.Backward(updates) {
		u := &updates[i]
		if k := slices.IndexFunc(firsts, func(other *queuedUpdate) bool { return other.key == u.key }); k >= 0 {
			u.next = firsts[k]
			firsts = slices.Delete(firsts, k, k+1)
		}
		firsts = append(firsts, u)
	}
	if size := (len(firsts) - 1) * workerBytes; size > 0 && c.Manager.tryAcquireSpare(size) {
		var wg sync.WaitGroup
		wg.Add(len(firsts) - 1)
		for _, u := range firsts[1:] {
			c.Manager.workers.Go(func() {
				defer wg.Done()
				u.runAll()
			})
		}
		firsts[0].runAll()
		wg.Wait()
		c.Manager.releaseSpare(size)
	}

	for i := range updates {
		u := &updates[i]
		if !u.done {
			u.run(true)
		}
		u.Reply(u.err)
		c.finishReply()
	}
}

// runAll runs u and the later updates of its key, up to an update that must run alone.
func (u *queuedUpdate) runAll() {
	for ; u != nil; u = u.next {
		u.run(false)
		if errors.Is(u.err, ErrRunAlone) {
			return
		}
		u.done = true
	}
}

func (u *queuedUpdate) run(alone bool) {
	defer func() {
		if r := recover(); r != nil { // a panic must not end the host program
			u.err = fmt.Errorf("panic in pipelined write: %v", r)
		}
	}()
	u.err = u.Run(alone)
}
