package linear

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// decided returns the pending cell that a member would make of a write.
func decided(l *Caches, q *protocol.Change) protocol.LinearEntry {
	c, sh := cell{LinearEntry: q.LinearEntry}, &l.shards[shardOf(q.Name)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	l.stamp(sh, &c, nil)
	return c.LinearEntry
}

// deliver gives a member a cell as a primary does.
func deliver(l *Caches, c protocol.LinearEntry) {
	l.hold(l.Life, new(l.holdOf(l.plan.Load(), &cell{LinearEntry: c, final: true})))
}

// A member got the cell of an operation, and another cell after it. Then it became the primary, and the caller tries
// again. The operation must not take place twice, nor count as done unless it is.
func TestRetryAtTheNextPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		arrange func(first, second *protocol.LinearEntry)
		err     error
		value   string
	}{
		"replaced":                    {func(_, _ *protocol.LinearEntry) {}, nil, "second"},
		"expired":                     {func(_, c *protocol.LinearEntry) { c.Op, c.Value, c.Flags = 0, nil, c.Flags|protocol.FlagTombstone }, nil, ""},
		"still pending":               {func(first, second *protocol.LinearEntry) { *second = *first }, nil, "first"},
		"undone":                      {func(_, c *protocol.LinearEntry) { c.Op, c.Flags = 0, c.Flags|protocol.FlagBack }, errInDoubt, "second"},
		"replaced by another primary": {func(c, _ *protocol.LinearEntry) { c.Stamp.Epoch-- }, errInDoubt, "second"},
		"late":                        {func(first, second *protocol.LinearEntry) { *first, *second = *second, *first }, errInDoubt, "second"},
	} {
		t.Run(name, func(t *testing.T) {
			alone(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
				q := set("a", "first")
				q.Op = newID()
				first, second := decided(l, q), decided(l, set("a", "second"))
				second.Op = newID()
				c.arrange(&first, &second)
				deliver(l, first)
				deliver(l, second)
				v, err := l.Change(t.Context(), q)
				require.ErrorIs(t, err, c.err)
				if err == nil {
					require.Equal(t, first.Stamp.V, v.V)
				}
				require.Equal(t, c.value, get(t, l, "a"))
			})
		})
	}
}

// A write that counted as evicted when it came does not take place again.
func TestRetryOfAnEvictedWrite(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		q := set("a", "2")
		q.Flags, q.Op = protocol.FlagEvictable, newID()
		c := decided(l, q)
		l.shards[shardOf(q.Name)].floor = c.Stamp
		deliver(l, c)
		_, err := l.Change(t.Context(), q)
		require.ErrorIs(t, err, errInDoubt)
		require.Empty(t, get(t, l, "a"))
	})
}

// A write outlasts an epoch in which another primary left a cell with one holder. It goes on with a later stamp.
func TestWriteEndsWithItsEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		primary, other := newCaches(t, 3).owners("a")
		c := &cell{LinearEntry: decided(primary, set("a", "acknowledged")), own: true}
		left := decided(primary, set("a", "left"))
		c.Stamp.Epoch, left.Stamp.Epoch = 0, left.Stamp.Epoch-1
		deliver(primary, c.LinearEntry)
		deliver(other, left)
		number := shardOf(c.Name)
		require.ErrorIs(t, primary.bring(t.Context(), &primary.shards[number], number, c), errMoved)
		require.ErrorIs(t, primary.undo(t.Context(), &primary.shards[number], number, set("a", ""), nil), errMoved)
		require.Equal(t, "acknowledged", get(t, primary, "a"))
		synctest.Wait()
		require.Equal(t, "acknowledged", string(other.shards[number].cells[c.Name].Value))
	})
}

// The first attempt at a write came to one replica only, which must not complete it once the second one is refused.
func TestRefusalReplacesAnEarlierAttempt(t *testing.T) {
	for _, refusal := range []error{protocol.ErrFull, protocol.ErrConflict} {
		synctest.Test(t, func(t *testing.T) {
			cs := newCaches(t, 3)
			primary, other := cs.owners("a")
			_, err := primary.Change(t.Context(), set("a", "1"))
			require.NoError(t, err)
			q := set("a", "refused")
			q.Op, q.Epoch, q.Again, q.Cond = newID(), primary.plan.Load().number(), true, refusal == protocol.ErrConflict
			deliver(other, decided(primary, q))
			primary.Room = func() int64 { return 0 }
			require.ErrorIs(t, primary.change(t.Context(), q).Err, refusal)
			cs.kill(primary)
			require.Equal(t, "1", get(t, other, "a"))
		})
	}
}

// Callers that wait for a lock try again and again.
func TestConflictsLeaveNothing(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		time.Sleep(rememberTime)
		q := set("k", "mine")
		q.Cond = true
		_, err := l.Change(t.Context(), q)
		require.ErrorIs(t, err, protocol.ErrConflict)
		time.Sleep(rememberTime)
		synctest.Wait()
		require.Empty(t, l.shards[shardOf(q.Name)].attempts)
	})
}
