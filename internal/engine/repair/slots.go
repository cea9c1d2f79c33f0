package repair

import (
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
)

// requestSlots is a semaphore that limits the memory and CPU time of concurrent requests to sources.
// The sources take turns, one request at a time. A nil value imposes no limit.
type requestSlots chan struct{}

// maxSlotSilence is how long a request keeps its slot while its source sends nothing.
const maxSlotSilence = 250 * time.Millisecond

// A slot is held for one request to a source.
type slot struct {
	release func() // idempotent
	silence func() time.Duration
}

// takeSlot waits for a free slot. The wait needs no context, because the running requests end
// when the node is closed.
func (s *Shards) takeSlot(slots requestSlots, source ring.Member) slot {
	release := func() {}
	if slots != nil {
		slots <- struct{}{}
		release = sync.OnceFunc(func() { <-slots })
	}
	return slot{release, func() time.Duration { return s.peers.SinceBulkChunk(source) }}
}

// releaseIfSilent releases the slot early if the source sends nothing for maxSlotSilence, so that
// a source that does not answer delays no other source. The request goes on. The caller must
// call stop when the reply has arrived.
func (sl slot) releaseIfSilent() (stop func()) {
	timeLeft := func() time.Duration { return maxSlotSilence - sl.silence() }
	timer := task.NewIdleTimer(maxSlotSilence, timeLeft, sl.release)
	return func() { timer.Stop() }
}
