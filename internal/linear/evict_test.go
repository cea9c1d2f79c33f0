package linear

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/protocol"
)

// newEvicted returns caches with a key that its primary has evicted, and another owner that still has it.
func newEvicted(t *testing.T, key string) (cs *caches, primary, other *Caches) {
	cs = newCaches(t, 3)
	q := set(key, "1")
	q.Flags = protocol.FlagEvictable
	_, err := cs.all()[0].Change(t.Context(), q)
	require.NoError(t, err)
	time.Sleep(time.Second)
	primary, other = cs.owners(key)
	sh := &primary.shards[shardOf(q.Name)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	primary.drop(sh, sh.cells[q.Name])
	return cs, primary, other
}

// TestUpdateOfEvicted: who has read a value that the primary evicted can replace it, if not at once.
func TestUpdateOfEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, other := newEvicted(t, "a")
		var err error
		for range 2 {
			c, failed := other.Get(t.Context(), protocol.Name{Cache: "c", Key: "a"}, nil)
			require.NoError(t, failed)
			q := set("a", "2")
			q.Cond, q.Base = true, c.Stamp.V
			_, err = other.Change(t.Context(), q)
		}
		require.NoError(t, err)
		require.Equal(t, "2", get(t, other, "a"))
	})
}

// TestClearOfEvicted: nobody shows what the primary had evicted before Clear.
func TestClearOfEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, primary, other := newEvicted(t, "a")
		require.Equal(t, "1", get(t, other, "a"))
		require.NoError(t, primary.Clear(t.Context(), "c"))
		require.Empty(t, get(t, other, "a"))
	})
}

// TestClearOfNothing: that there is no value is forgotten by Clear as well, and loaded again.
func TestClearOfNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 3)
		loads := 0
		load := func(context.Context) (protocol.Cell, error) {
			loads++
			return protocol.Cell{Flags: protocol.FlagNegative, Left: time.Hour}, nil
		}
		for i := range 3 {
			for _, l := range cs.all() {
				_, err := l.Get(t.Context(), protocol.Name{Cache: "c", Key: "a"}, load)
				require.NoError(t, err)
				require.Equal(t, i+1, loads)
			}
			require.NoError(t, cs.all()[i].Clear(t.Context(), "c"))
		}
	})
}

// What arrives late does not take the place of a later value that was evicted.
func TestLateCellAfterAnEviction(t *testing.T) {
	for name, arrive := range map[string]func(l *Caches, sh *shard, c protocol.Cell){
		"a write that comes again": func(l *Caches, _ *shard, c protocol.Cell) {
			l.hold(context.Background(), &protocol.Hold{Epoch: c.Stamp.Epoch, Cells: []protocol.Cell{c}})
		},
		"a page of a copy": func(l *Caches, sh *shard, c protocol.Cell) {
			l.take(sh, &protocol.ShardPage{Epoch: c.Stamp.Epoch, Cells: []protocol.Cell{c}})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			_, primary, other := newEvicted(t, "a")
			q := set("a", "2")
			q.Flags = protocol.FlagEvictable
			old, err := other.Get(t.Context(), q.Name, nil)
			require.NoError(t, err)
			_, err = primary.Change(t.Context(), q)
			require.NoError(t, err)
			time.Sleep(time.Second)
			other.evictShards(&protocol.List{Epoch: old.Stamp.Epoch, Scan: protocol.Scan{Cache: "c"}})
			arrive(other, &other.shards[shardOf(q.Name)], old.Cell)
			require.Equal(t, "2", get(t, other, "a"), name)
		})
	}
}

// A new primary knows of a write that counted as evicted when it came. Another owner never got it, and must not go on
// showing the value before.
func TestRetryOfAnEvictedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, primary, other := newEvicted(t, "a")
		q := set("a", "2")
		q.Flags, q.Op = protocol.FlagEvictable, newID()
		c := &cell{Cell: q.Cell, at: primary.Clock.Elapsed()}
		sh := &primary.shards[shardOf(q.Name)]
		sh.mu.Lock()
		primary.stamp(sh, c, nil)
		sh.floor = c.Stamp
		primary.receive(sh, c)
		sh.mu.Unlock()
		v, err := other.Change(t.Context(), q)
		require.NoError(t, err)
		require.Equal(t, c.Stamp, v, "it takes place once")
		require.Empty(t, get(t, other, "a"))
	})
}
