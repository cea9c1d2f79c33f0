//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

// This file has the sessions and counters of a soak run. They never expire, and
// MinBytes protects them from eviction, so a missing value has been lost.

const (
	reservedBytes = 4 << 20             // MinBytes of the sessions, and of the counters
	firstSession  = writeKeys + rowKeys // index in the scoreboard
)

func sessionKey(i int) string { return fmt.Sprint("session-", i) }

func counterKey(i int) string { return fmt.Sprint("counter-", i) }

// readSession reads the session with index i, and checks the result.
func (s *service) readSession(ctx context.Context, i int) error {
	r := s.beginRead(s.sessions.Name(), sessionKey(i), i)
	v, err := s.sessions.Get(ctx, r.key)
	s.board.count(sessionReads)
	return s.checkRead(r, i, v, err)
}

// useSession reads a random session. If this peer is the session's single writer,
// it then changes or deletes the session. The read comes first, so that a write
// cannot hide a loss.
func (s *service) useSession(ctx context.Context) error {
	i := firstSession + rand.IntN(sessionKeys)
	err := s.readSession(ctx, i)
	if err != nil || i%basePeers != s.number {
		return err
	}
	seq := s.beginWrite(sessionKey(i), i)
	if isDelete(seq) {
		err = s.sessions.Delete(ctx, sessionKey(i))
	} else {
		err = s.sessions.Set(ctx, sessionKey(i), strconv.FormatUint(seq, 10))
	}
	s.endWrite(sessionKey(i), i, seq, err)
	return err
}

// counterStats records the increments of one counter by all peers. An increment
// with an unknown outcome is attempted but not acknowledged, so it may count or not.
type counterStats struct {
	attempted, acked atomic.Uint64 // numbers of increments
	// highest is the highest result of an acknowledged increment. Without it, an
	// unacknowledged increment that did count could hide a later loss.
	highest atomic.Uint64
}

// minimum returns the lowest value that the counter may have from now on.
func (c *counterStats) minimum() uint64 { return max(c.acked.Load(), c.highest.Load()) }

// beginCounterRead must be called just before counter i is read or incremented.
func (s *service) beginCounterRead(i int) read {
	return read{cache: s.counters.Name(), key: counterKey(i), began: time.Now(), acked: s.board.counters[i].minimum()}
}

// checkCounter reports a wrong read unless v, the result of r for counter i, lies
// between r.acked and the number of attempted increments.
func (s *service) checkCounter(r read, i int, v uint64) {
	attempted := s.board.counters[i].attempted.Load()
	if v < r.acked {
		s.reportWrongRead(&s.stats.lost, r, fmt.Sprintf("the counter is %d, but must be at least %d", v, r.acked))
	} else if v > attempted {
		s.reportWrongRead(&s.stats.wrong, r, fmt.Sprintf("the counter is %d after %d increments", v, attempted))
	}
}

// readCounter reads counter i, and checks the result. A missing counter is 0.
func (s *service) readCounter(ctx context.Context, i int) error {
	r := s.beginCounterRead(i)
	v, _, err := s.counters.Lookup(ctx, r.key)
	if err == nil {
		s.checkCounter(r, i, uint64(v))
	}
	return err
}

// incrementCounter increments counter i, and checks the result.
func (s *service) incrementCounter(ctx context.Context, i int) error {
	c := &s.board.counters[i]
	r := s.beginCounterRead(i)
	r.acked++ // The result includes this increment.
	attempt := c.attempted.Add(1)
	s.log.Debug("increment began", "key", r.key, "attempt", attempt)
	entry, err := peercache.Increment(ctx, s.counters, r.key, 1)
	s.log.Debug("increment ended", "key", r.key, "attempt", attempt,
		"value", entry.Value, "version", entry.Version, "err", err)
	if err != nil {
		return err
	}
	c.acked.Add(1)
	storeMax(&c.highest, uint64(entry.Value))
	s.checkCounter(r, i, uint64(entry.Value))
	return nil
}

// useCounter increments a random counter, and reads another.
func (s *service) useCounter(ctx context.Context) error {
	err := s.tolerateFault(func() error { return s.incrementCounter(ctx, rand.IntN(counterKeys)) })
	return errors.Join(err, s.readCounter(ctx, rand.IntN(counterKeys)))
}

// readAll checks every session and counter. At the end of a run, it finds the
// losses that the random reads have not reached yet.
func (s *service) readAll(ctx context.Context) error {
	for i := range sessionKeys {
		if err := s.readSession(ctx, firstSession+i); err != nil {
			return err
		}
	}
	for i := range counterKeys {
		if err := s.readCounter(ctx, i); err != nil {
			return err
		}
	}
	return nil
}
