package load

import (
	"context"
	"sync"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/state/store"
)

// keyShares limits the slots of MaxLoads that the loader calls for one key hold or wait
// for. A key whose query hangs, or that is written faster than it loads, thus leaves slots
// to the other keys. A batch counts for each of its keys. The zero value is ready to use.
type keyShares struct {
	mu    sync.Mutex
	byKey map[shareKey]*keyShare
}

type shareKey struct {
	reg *store.Registration
	key string
}

type keyShare struct {
	permits *task.Semaphore
	users   int // calls that hold a permit or wait for it; guarded by keyShares.mu
}

// shareOf returns the number of slots for one key.
func (l *Loader) shareOf(reg *store.Registration) int {
	return max(min(reg.LoadSlots.Size(), l.slots.Size())/2, 1)
}

// isFull reports whether another call for key would have to wait.
func (s *keyShares) isFull(key shareKey) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	share := s.byKey[key]
	return share != nil && share.users >= share.permits.Size()
}

// newPermit returns a permit for key that has not been acquired yet. The caller must
// release it in any case.
func (s *keyShares) newPermit(ctx context.Context, key shareKey, size int) *task.Slot {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byKey == nil {
		s.byKey = make(map[shareKey]*keyShare)
	}
	share := s.byKey[key]
	if share == nil {
		share = &keyShare{permits: task.NewSemaphore(size)}
		s.byKey[key] = share
	}
	share.users++
	permit := task.NewSlot(ctx, share.permits, nil)
	permit.OnRelease(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		share.users--
		if share.users == 0 {
			delete(s.byKey, key)
		}
	})
	return permit
}

// acquire blocks until it has one of size permits for each of the keys, or until ctx is
// done. It calls onWait before it blocks. It holds no permit while it waits, so a full
// key does not block the other keys of a batch, and batches cannot deadlock.
func (s *keyShares) acquire(
	ctx context.Context, reg *store.Registration, keys []string, size int, priority task.Priority, onWait func(),
) (release func(), err error) {
	held := make(map[string]*task.Slot, len(keys))
	release = func() {
		for _, permit := range held {
			permit.Release()
		}
		clear(held)
	}
	for complete := false; !complete; {
		complete = true
		for _, key := range keys {
			if held[key] != nil {
				continue
			}
			permit := s.newPermit(ctx, shareKey{reg, key}, size)
			permit.Raise(priority)
			if !permit.TryAcquire() {
				complete = false
				release()
				onWait()
				if err := permit.Acquire(); err != nil {
					permit.Release()
					return nil, err
				}
			}
			held[key] = permit
		}
	}
	return release, nil
}
