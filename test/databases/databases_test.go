//go:build unix

package databases

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

func TestPostgreSQL(t *testing.T) {
	long.Process(t)
	t.Parallel()
	testGuide(t, startPostgreSQL(t))
}

func TestMariaDB(t *testing.T) {
	long.Process(t)
	t.Parallel()
	s := startMariaDB(t)
	testGuide(t, s)
	// PostgreSQL's driver asks the server to cancel a write, so there the outcome
	// of this mistake depends on a race.
	t.Run("mistake: the caller cancels the write", func(t *testing.T) { testCanceledWrite(t, s) })
}

func testGuide(t *testing.T, s *server) {
	guide, err := os.ReadFile("../../docs/DATABASES.md")
	require.NoError(t, err)
	require.Contains(t, string(guide), "`"+s.limit+"`")

	recipes := map[string]recipe{
		"key": keyRecipe, "tag": tagRecipe, "transaction": transactionRecipe, "GORM": gormRecipe,
	}
	run := func(name, settings string, test func(*testing.T, *fixture)) {
		t.Run(name, func(t *testing.T) {
			for name, r := range recipes {
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					test(t, newFixture(t, s, r, settings))
				})
			}
		})
	}
	run("random hang-ups", s.limit, testRandomHangUps)
	run("lock is released", "", testLockIsReleased)
	run("lock outlasts the server's limit", s.limit, testLockOutlastsLimit)
	run("lock outlasts the timeout", "", testLockOutlastsTimeout)
	run("no queue at a lock", s.limit, testNoQueueAtLock)
	t.Run("no queue at a frozen server", func(t *testing.T) { testNoQueueAtFrozenServer(t, s, recipes) })
	t.Run("mistake: the caller cannot cancel the wait", func(t *testing.T) { testUnlimitedWait(t, s) })
	t.Run("one key per row", func(t *testing.T) { testOneKeyPerRow(t, s) })
	t.Run("lists", func(t *testing.T) { testLists(t, s) })
}

// testRandomHangUps writes each cached row once. The caller hangs up before, during
// or after the write, and a reader follows at once.
func testRandomHangUps(t *testing.T, f *fixture) {
	var committed, stale int
	span := time.Millisecond
	for id := int64(1); id <= numRows; id++ {
		require.Equal(t, "old", f.cached(t, id))
		ctx, cancel := context.WithTimeout(t.Context(), rand.N(span))
		_ = f.write(ctx, f.writer, id, "new") // An error leaves the outcome open.
		// Adapt to the machine, so that most callers hang up before the write returns.
		if ctx.Err() == nil {
			span = max(span/2, time.Microsecond)
		} else {
			span += span / 8
		}
		cancel()
		f.cached(t, id)
	}
	f.waitForUpdatesToEnd(t)
	for id := int64(1); id <= numRows; id++ {
		stored := f.stored(t, id)
		if stored == "new" {
			committed++
		}
		if f.cached(t, id) != stored {
			stale++
		}
	}
	t.Logf("%d of %d writes were committed, and %d keys are stale", committed, numRows, stale)
	assert.NotZero(t, committed)
	assert.Zero(t, stale)
}

// testLockIsReleased checks that a write commits, and invalidates, after its caller
// has hung up.
func testLockIsReleased(t *testing.T, f *fixture) {
	unlock := f.lockRow(t)
	result := f.hangUpAtLock(t)
	require.Equal(t, "old", f.cached(t, 1))
	unlock()
	require.NoError(t, receive(t, result))
	assert.Equal(t, "new", f.cached(t, 1))
}

// testLockOutlastsLimit checks that the server ends a write before the write's own
// timeout does, so that no commit follows the invalidation.
func testLockOutlastsLimit(t *testing.T, f *fixture) {
	unlock := f.lockRow(t)
	err := receive(t, f.hangUpAtLock(t))
	assert.Regexp(t, "statement timeout|max_statement_time exceeded", err)
	require.Equal(t, "old", f.cached(t, 1))
	unlock()
	f.waitForUpdatesToEnd(t)
	assert.Equal(t, f.stored(t, 1), f.cached(t, 1))
}

// testLockOutlastsTimeout checks that a write ends on a server without a limit, and
// that the invalidation does not get the write's expired context.
func testLockOutlastsTimeout(t *testing.T, f *fixture) {
	require.Equal(t, "old", f.cached(t, 1))
	_, err := f.direct.Exec(fmt.Sprintf("UPDATE %s SET %s = 'other' WHERE id = 1", f.table, f.column))
	require.NoError(t, err)
	f.lockRow(t)
	require.ErrorIs(t, receive(t, f.hangUpAtLock(t)), context.DeadlineExceeded)
	assert.Equal(t, "other", f.cached(t, 1))
}

// numCallers is so large that the timeouts of the writes cannot drain a queue of
// all callers while waitFor waits.
const numCallers = 500

// A crowd is a group of callers that have hung up.
type crowd struct {
	pending  atomic.Int64 // calls that have not returned
	poolSize int64
}

// hangUpCrowd starts numCallers writes of row 1. All callers hang up when the pool
// is exhausted.
func (f *fixture) hangUpCrowd(t *testing.T) *crowd {
	pool := f.writer.Shop.db
	c := &crowd{poolSize: int64(pool.Stats().MaxOpenConnections)}
	require.Positive(t, c.poolSize, "the pool has no limit")
	ctx, hangUp := context.WithCancel(t.Context())
	defer hangUp()
	c.pending.Store(numCallers)
	for range numCallers {
		go func() {
			_ = f.write(ctx, f.writer, 1, "new") // Most of the writes fail.
			c.pending.Add(-1)
		}()
	}
	waitFor(t, "an exhausted pool", func() bool { return pool.Stats().WaitCount >= numCallers/2 })
	return c
}

// requireNoQueue checks that only the calls that have a connection outlive their
// callers, and that these calls end too.
func (c *crowd) requireNoQueue(t *testing.T) {
	waitFor(t, "the queue to empty", func() bool { return c.pending.Load() <= c.poolSize })
	waitFor(t, "the last writes", func() bool { return c.pending.Load() == 0 })
}

func testNoQueueAtLock(t *testing.T, f *fixture) {
	f.lockRow(t)
	f.hangUpCrowd(t).requireNoQueue(t)
	f.waitForUpdatesToEnd(t) // The queue has not moved to the server.
}

func testNoQueueAtFrozenServer(t *testing.T, s *server, recipes map[string]recipe) {
	var fixtures []*fixture
	for _, r := range recipes {
		fixtures = append(fixtures, newFixture(t, s, r, s.limit))
	}
	// pgx checks an idle connection with the caller's context. After a recent
	// write it skips that check, so the next write reaches the frozen server.
	for _, f := range fixtures {
		require.NoError(t, f.write(t.Context(), f.writer, 1, "other"))
	}
	s.freeze(t)
	var crowds []*crowd
	for _, f := range fixtures {
		crowds = append(crowds, f.hangUpCrowd(t))
	}
	for _, c := range crowds {
		c.requireNoQueue(t)
	}

	// Readers do not outlive their callers either.
	var pending atomic.Int64
	ctx, hangUp := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer hangUp()
	for _, f := range fixtures {
		for id := int64(1); id <= numRows; id++ {
			pending.Add(1)
			go func() {
				_, _ = f.read(ctx, f.reader, id) // The server does not respond.
				pending.Add(-1)
			}()
		}
	}
	waitFor(t, "the readers", func() bool { return pending.Load() == 0 })
}

const updateItem = "UPDATE orders SET item = $1 WHERE id = $2"

// testUnlimitedWait shows that context.WithoutCancel alone keeps all callers in the
// pool's queue.
func testUnlimitedWait(t *testing.T, s *server) {
	r := keyRecipe
	r.write = func(ctx context.Context, in instance, id int64, value string) error {
		ctx = context.WithoutCancel(ctx)
		_, err := in.Shop.db.ExecContext(ctx, updateItem, value, id)
		return errors.Join(err, in.orders.Delete(ctx, fmt.Sprint(id)))
	}
	f := newFixture(t, s, r, s.limit)
	unlock := f.lockRow(t)
	c := f.hangUpCrowd(t)
	assert.Never(t, func() bool { return c.pending.Load() <= c.poolSize }, time.Second, 10*time.Millisecond)
	unlock()
	c.requireNoQueue(t)
}

// testCanceledWrite shows that it is not enough to call Delete after an error.
func testCanceledWrite(t *testing.T, s *server) {
	r := keyRecipe
	r.write = func(ctx context.Context, in instance, id int64, value string) error {
		_, err := in.Shop.db.ExecContext(ctx, updateItem, value, id)
		return errors.Join(err, in.orders.Delete(context.WithoutCancel(ctx), fmt.Sprint(id)))
	}
	f := newFixture(t, s, r, "")
	unlock := f.lockRow(t)
	require.ErrorIs(t, receive(t, f.hangUpAtLock(t)), context.Canceled)
	require.Equal(t, "old", f.cached(t, 1))
	unlock()
	f.waitForUpdatesToEnd(t)
	assert.Equal(t, "new", f.stored(t, 1))
	assert.Equal(t, "old", f.cached(t, 1), "the old row stays cached")
}

// testOneKeyPerRow requests one order under several names. MariaDB would find the
// row under all of them.
func testOneKeyPerRow(t *testing.T, s *server) {
	f := newFixture(t, s, keyRecipe, s.limit)
	get := func(id string) *httptest.ResponseRecorder {
		r := httptest.NewRequestWithContext(t.Context(), "GET", "/", nil)
		r.SetPathValue("id", id)
		w := httptest.NewRecorder()
		f.reader.ServeOrder(w, r)
		return w
	}
	for _, item := range []string{"tea", "coffee"} {
		require.NoError(t, f.writer.SetItem(t.Context(), 7, item))
		for _, id := range []string{"7", "07", "+7"} {
			assert.Equal(t, item+"\n", get(id).Body.String(), id)
		}
		for _, id := range []string{"7x", "7.0", "404"} {
			assert.Equal(t, http.StatusNotFound, get(id).Code, id)
		}
	}
}
