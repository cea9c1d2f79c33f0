// Package combine lets the concurrent read-modify-writes of one key in a process share
// their requests. It works with both engines.
//
// The calls queue per key. A round takes the queued calls, makes one write for all of
// them, and gives each call its own result. Calls that arrive meanwhile wait for the next
// round. This is flat combining (Hendler et al., SPAA 2010). The rounds of a queue run one
// after another, except for increments on slow links; see queueLimit. Increments and touches
// are in derive.go, and updates with a callback are in update.go. Package turn keeps the
// rounds of different members fair.
package combine

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/local"
)

// A Cache executes the requests of a round. Its dynamic type must be comparable.
type Cache interface {
	Name() string
	// Read reads the current entry of a key.
	Read(ctx context.Context, key string) read.Result
	// Write executes w and sets its result.
	Write(ctx context.Context, w *replication.Write)
	// SumsIncrements reports whether the increments that wait on a key's primary share a
	// turn. If not, each request needs its own turn on the primary.
	SumsIncrements() bool
	// RoundTrip returns the longest measured round-trip time to a current or pending owner of
	// key, or 0 if none has been measured.
	RoundTrip(key string) time.Duration
}

// Queues holds the queues of a node. It is safe for concurrent use.
type Queues struct {
	// Fence lists the rounds that continue after one of their callers has left. Every
	// write of the node must wait for these rounds.
	Fence fence.Table

	local *local.Member

	mu sync.Mutex
	// waiting has an element, which may be empty, while a round of the queue is running.
	// Early rounds are not tracked, because they do not delay the next round; see runEarlyRound.
	waiting map[queueKey][]*call
}

// New returns the queues of a node.
func New(member *local.Member) *Queues {
	return &Queues{local: member, waiting: make(map[queueKey][]*call)}
}

// A queueKey identifies the calls that may share a round.
type queueKey struct {
	cache Cache
	key   string
	kind  kind
}

type kind uint8

const (
	update kind = iota
	touch
	// Increments and decrements are separate, so that an intermediate result overflows
	// only if the final result does.
	increment
	decrement
)

// A call is a queued operation.
type call struct {
	ctx   context.Context
	write *replication.Write // an increment or touch, which also receives the result
	// hasLimit reports whether the call may take part in an early round; see queueLimit.
	hasLimit bool
	// An update receives the value to change from input, and sends its change to output.
	input  chan input
	output chan change

	done chan struct{} // closed when err is set
	err  error

	// The remaining fields are guarded by Queues.mu.
	round *round // nil while the call is queued or finished
	left  bool   // whether the caller has stopped waiting
}

// errAlone tells a call to run without the queue. The call has had no effect so far.
var errAlone = errors.New("peercache: call cannot share a write")

// A round is the execution of some calls of one queue.
type round struct {
	queueKey
	calls  []*call
	ctx    context.Context // ends when all callers have left
	cancel context.CancelFunc
	done   chan struct{}

	// The remaining fields are guarded by Queues.mu.
	waiters int
	fenced  bool // whether the round is in Queues.Fence
}

// abandonedTTL is an upper bound on the duration of a write.
const abandonedTTL = time.Minute

// enqueue adds c to its queue, and starts the queue's rounds if necessary.
func (q *Queues) enqueue(k queueKey, c *call) {
	q.mu.Lock()
	calls, running := q.waiting[k]
	q.waiting[k] = append(calls, c)
	q.mu.Unlock()
	if !running {
		q.runRounds(k)
	}
}

// tryBypass marks an idle queue as running, and reports whether it was idle. If so, the
// caller executes its own operation and then calls runRounds.
func (q *Queues) tryBypass(k queueKey) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	_, running := q.waiting[k]
	if !running {
		q.waiting[k] = nil
	}
	return !running
}

// runRounds runs rounds in the background until the queue is empty.
func (q *Queues) runRounds(k queueKey) {
	first := q.nextRound(k)
	if first == nil {
		return
	}
	run := func(context.Context) {
		for r := first; r != nil; r = q.nextRound(k) {
			q.run(r)
			runtime.Gosched() // Let the callers of this round join the next round.
		}
	}
	if !q.local.Go(run) {
		run(q.local.Ctx) // The node is closed, so every request fails at once.
	}
}

// run executes r and finishes its calls.
func (q *Queues) run(r *round) {
	if r.kind == update {
		q.runUpdates(r)
	} else {
		q.runDerived(r)
	}
	r.cancel()
	close(r.done)
}

// nextRound takes calls from a queue. If there are none, it marks the queue as idle and
// returns nil.
func (q *Queues) nextRound(k queueKey) *round {
	q.mu.Lock()
	defer q.mu.Unlock()
	calls := slices.DeleteFunc(q.waiting[k], func(c *call) bool { return c.left })
	if len(calls) == 0 {
		delete(q.waiting, k)
		return nil
	}
	n := min(len(calls), protocol.MaxCombined)
	q.waiting[k] = calls[n:]
	return newRoundLocked(k, calls[:n:n])
}

// newRoundLocked returns a round for calls that have been removed from their queue.
func newRoundLocked(k queueKey, calls []*call) *round {
	r := &round{queueKey: k, calls: calls, waiters: len(calls), done: make(chan struct{})}
	// The round gets the values and the deadline of the caller that can wait longest.
	patient := calls[0].ctx
	for _, c := range r.calls {
		latest, bounded := patient.Deadline()
		if deadline, ok := c.ctx.Deadline(); bounded && (!ok || deadline.After(latest)) {
			patient = c.ctx
		}
		c.round = r
	}
	r.ctx, r.cancel = task.Detached(patient)
	return r
}

// finish ends calls of a round with the given error, which may be nil.
func (q *Queues) finish(err error, calls ...*call) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, c := range calls {
		if !c.left {
			c.round.dropWaiterLocked()
		}
		c.round = nil
		c.err = err
		close(c.done)
	}
}

func (r *round) dropWaiterLocked() {
	r.waiters--
	if r.waiters == 0 && !task.DeadlinePassed(r.ctx) {
		r.cancel()
	}
}

// leave removes c after its context has ended, and returns the error for its caller.
func (q *Queues) leave(c *call) error {
	q.mu.Lock()
	r := c.round
	last := false
	c.left = true
	if r != nil {
		r.dropWaiterLocked()
		last = r.waiters == 0
		if !last && !r.fenced {
			r.fenced = true
			q.Fence.Add(&fence.Abandoned{
				Cache: r.cache.Name(), Keys: []string{r.key}, TTL: abandonedTTL, Abort: r.wait,
			})
		}
	}
	q.mu.Unlock()
	if last {
		<-r.done // The request is ending, and its result says more than the context.
	}
	select {
	case <-c.done:
		if c.err != errAlone && (!errors.Is(c.err, context.Canceled) || c.ctx.Err() == context.Canceled) {
			return c.err
		}
	default:
	}
	return c.ctx.Err()
}

// wait blocks until the round has ended.
func (r *round) wait(ctx context.Context) error {
	select {
	case <-r.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// TookEffect reports whether a write with the result err has been applied.
func TookEffect(err error) bool { return err == nil || errors.Is(err, protocol.ErrPartialWrite) }
