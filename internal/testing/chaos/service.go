//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/tagtable"
	"github.com/peercache/peercache/lock"
)

// A service is the workload that a soak run adds to each peer. It keeps the
// node's memory full. It also keeps using new keys and tags, so that any state
// that outlives its key accumulates.
type service struct {
	*peer
	pages    *peercache.Cache[string]
	rows     *peercache.Cache[string]
	visits   *peercache.Cache[string]
	rates    *peercache.Cache[int64]
	sessions *peercache.Cache[string]
	counters *peercache.Cache[int64]
	locks    *lock.Locker
}

func newService(p *peer) (*service, error) {
	s := &service{peer: p}
	var errs [7]error
	s.pages, errs[0] = peercache.New(p.node, "pages", peercache.Options[string]{
		TagsFor: func(key, _ string) []string { return []string{pageTag(key)} },
	})
	s.visits, errs[1] = peercache.New(p.node, "visits", peercache.Options[string]{IdleTTL: time.Minute})
	s.rates, errs[2] = peercache.New(p.node, "rates", peercache.Options[int64]{})
	s.locks, errs[3] = lock.New(p.node, "locks", 10*time.Second)
	s.rows, errs[4] = peercache.New(p.node, "rows", peercache.Options[string]{
		Load:        s.rowLoader(loadCalls),
		LoadMany:    s.rowsLoader(loadManyCalls),
		NegativeTTL: 10 * time.Second,
	})
	s.sessions, errs[5] = peercache.New(p.node, "sessions", peercache.Options[string]{MinBytes: reservedBytes})
	s.counters, errs[6] = peercache.New(p.node, "counters", peercache.Options[int64]{MinBytes: reservedBytes})
	return s, errors.Join(errs[:]...)
}

// run makes calls until ctx is canceled.
func (s *service) run(ctx context.Context) {
	var wg sync.WaitGroup
	for _, op := range []struct {
		name      string
		perSecond int
		call      func(context.Context) error
	}{
		{"read page", 50, s.readPage},
		{"write page", 5, s.writePage},
		{"delete tag", 1, func(ctx context.Context) error { return s.pages.DeleteTag(ctx, pageTag(pageKey())) }},
		{"read written keys", 2, s.readWrittenBatch},
		{"read row", 20, s.readRow},
		{"read rows", 2, s.readRows},
		{"update rows", 1, s.updateRows},
		{"use session", 20, s.useSession},
		{"use counter", 10, s.useCounter},
		{"track visit", 20, s.trackVisit},
		{"count request", 10, s.countRequest},
		{"hold lock", 2, s.holdLock},
	} {
		wg.Go(func() {
			for ctx.Err() == nil {
				sleep(ctx, rand.N(2*time.Second/time.Duration(op.perSecond)))
				if s.board.idle.Load() {
					continue
				}
				if _, err, valid := s.timed(ctx, setTimeout, op.call); valid {
					s.stats.calls.Add(1)
					if err != nil {
						s.recordFailure(&s.stats.failedCalls, op.name, err)
					}
				}
			}
		})
	}
	wg.Wait()
}

// fillTables writes new keys to most shards, where they leave GC watermarks as
// they expire. It also deletes new tags: over all rounds of [run.age], twice as
// many as the tag table holds.
func (s *service) fillTables(ctx context.Context) error {
	if err := s.node.WaitReady(ctx); err != nil {
		return err
	}
	values := make(map[string]int64)
	for range 2 * ring.Shards {
		values[fmt.Sprint("old-", rand.Uint64())] = 1
	}
	tags := make([]string, 2*tagtable.MaxRows/agingRounds)
	for i := range tags {
		tags[i] = fmt.Sprint("old-", rand.Uint64())
	}
	return errors.Join(s.rates.SetMany(ctx, values, peercache.WithTTL(time.Second)), s.pages.DeleteTag(ctx, tags...))
}

// recentKey returns one of the n newest keys of a sequence that grows by
// perSecond keys a second. Newer keys are more popular, by Zipf's law.
func recentKey(perSecond int64, n float64) string {
	return fmt.Sprint(time.Now().Unix()*perSecond - int64(math.Pow(n, rand.Float64())))
}

func pageKey() string { return recentKey(50, 1e7) }

// pageTag returns the tag that a page shares with nine neighbors.
func pageTag(key string) string { return key[:len(key)-1] }

// pageValue returns the contents of a page. One page in a thousand has 1 MiB. The
// other sizes range from 64 bytes to 64 KiB, evenly on a logarithmic scale.
func pageValue(key string) string {
	size := 1 << 20
	if n := xxhash.Sum64String(key) % 1000; n > 0 {
		size = int(64 * math.Exp2(float64(n)/100))
	}
	return strings.Repeat(key, size/len(key))
}

func (s *service) readPage(ctx context.Context) error {
	key := pageKey()
	want := pageValue(key)
	r := read{cache: s.pages.Name(), key: key, began: time.Now()}
	got, err := s.pages.GetOrLoad(ctx, key, func(context.Context) (string, error) { return want, nil })
	if err == nil && got != want {
		s.reportWrongRead(&s.stats.wrong, r, "the value is not the page")
	}
	return err
}

func (s *service) writePage(ctx context.Context) error {
	key := pageKey()
	return s.pages.Set(ctx, key, pageValue(key))
}

// trackVisit starts, continues or ends a visit. Unlike sessions, visits keep using
// new keys and expire, so they are not checked.
func (s *service) trackVisit(ctx context.Context) error {
	key := recentKey(20, 2000)
	_, ok, err := s.visits.Lookup(ctx, key)
	switch {
	case err != nil:
		return err
	case !ok:
		return s.visits.Set(ctx, key, strings.Repeat(key, 30))
	case rand.IntN(20) == 0:
		return s.visits.Delete(ctx, key)
	}
	return nil
}

// countRequest increments a short-lived counter, as a rate limiter does.
func (s *service) countRequest(ctx context.Context) error {
	return s.tolerateFault(func() error {
		_, err := peercache.Increment(ctx, s.rates, recentKey(20, 1000), 1, peercache.WithTTL(time.Minute))
		return err
	})
}

// tolerateFault calls increment, and accepts an unknown outcome if a peer was killed just
// as the call began, or was stalled during the call. Increment cannot retry a request
// that a dead or silent primary may have counted.
func (s *service) tolerateFault(increment func() error) error {
	start := time.Now()
	err := increment()
	killedAt := time.Unix(0, s.board.killedAt.Load())
	hadFault := start.Sub(killedAt).Abs() < time.Second || s.board.hadStallWithin(time.Since(start))
	if errors.Is(err, peercache.ErrUnavailable) && hadFault {
		s.logf("increment with an unknown outcome: %v", err)
		return nil
	}
	return err
}

// holdLock does not wait for the lock, because its holder may have been killed.
func (s *service) holdLock(ctx context.Context) error {
	lease, err := s.locks.TryLock(ctx, recentKey(10, 100))
	if errors.Is(err, lock.ErrHeld) {
		return nil
	} else if err != nil {
		return err
	}
	sleep(ctx, 20*time.Millisecond)
	return lease.Unlock(ctx)
}
