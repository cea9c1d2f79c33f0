package cache

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A keyEventLog records the key events of all members as lines like "node-0:
// set things/k".
type keyEventLog struct {
	mu         sync.Mutex
	lines      []string
	last       map[string]peercache.Version // latest version seen, by member and key
	outOfOrder []string                     // events delivered after a newer event
}

// events returns the callbacks for the member with the given index.
func (g *keyEventLog) events(member int) *peercache.Events {
	note := func(what string) func(peercache.KeyEvent) {
		return func(e peercache.KeyEvent) {
			g.mu.Lock()
			defer g.mu.Unlock()
			line := fmt.Sprintf("node-%d: %s %s/%s", member, what, e.Cache, e.Key)
			g.lines = append(g.lines, line)
			if g.last == nil {
				g.last = make(map[string]peercache.Version)
			}
			of := fmt.Sprint(member, "/", e.Key)
			if e.Version.Compare(g.last[of]) < 0 || e.Version.IsZero() {
				g.outOfOrder = append(g.outOfOrder, line)
			}
			g.last[of] = e.Version
		}
	}
	return &peercache.Events{
		Key: peercache.KeyEvents{
			Set:     note("set"),
			Deleted: note("deleted"),
			Expired: note("expired"),
			Evicted: note("evicted"),
		},
	}
}

// drain returns the events recorded since the previous call.
func (g *keyEventLog) drain() []string {
	synctest.Wait()
	g.mu.Lock()
	defer g.mu.Unlock()
	lines := g.lines
	g.lines = nil
	return lines
}

// TestKeyEvents checks that each change to a key produces exactly one event, on
// the key's primary, regardless of which member made the change.
func TestKeyEvents(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		var events keyEventLog
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.Events = events.events(i) })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			LoadTTL: func(string, string) time.Duration { return time.Minute },
			Load:    func(_ context.Context, key string) (string, error) { return key, nil },
		})
		for primary := range 3 {
			key := clustertest.KeyOf(c, primary)
			for i, change := range []struct {
				make   func(c *peercache.Cache[string]) error
				events string // expected event, or "" for none
			}{
				{func(c *peercache.Cache[string]) error { return c.Delete(ctx, key) }, ""},
				{func(c *peercache.Cache[string]) error { return c.Set(ctx, key, "1") }, "set"},
				{func(c *peercache.Cache[string]) error { return c.Touch(ctx, key, time.Hour) }, "set"},
				{func(c *peercache.Cache[string]) error {
					return clustertest.Err(c.Update(ctx, key, func(string, bool) (string, error) { return "2", nil }))
				}, "set"},
				{func(c *peercache.Cache[string]) error { return c.Delete(ctx, key) }, "deleted"},
				{func(c *peercache.Cache[string]) error { return c.Delete(ctx, key) }, ""},
				{func(c *peercache.Cache[string]) error { _, err := c.Get(ctx, key); return err }, ""},
				{func(c *peercache.Cache[string]) error {
					time.Sleep(time.Minute + 2*time.Second)
					return nil
				}, "expired"},
				{func(c *peercache.Cache[string]) error {
					return c.Set(ctx, key, "3", peercache.WithTTL(time.Second))
				}, "set"},
				{func(c *peercache.Cache[string]) error { time.Sleep(3 * time.Second); return nil }, "expired"},
				{func(c *peercache.Cache[string]) error { return c.Set(ctx, key, "4") }, "set"},
				{func(c *peercache.Cache[string]) error { return c.Clear(ctx) }, ""},
			} {
				require.NoError(t, change.make(all[i%3]), "%d", i)
				var want []string
				if change.events != "" {
					want = []string{fmt.Sprintf("node-%d: %s things/%s", primary, change.events, key)}
				}
				require.Equal(t, want, events.drain(), "%d", i)
			}
		}
		require.Empty(t, events.outOfOrder)
	})
}

// TestKeyEventsWhileMembersChange checks that shard transfers produce no key
// events, and that a key's new primary reports its expiry.
func TestKeyEventsWhileMembersChange(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		var events keyEventLog
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.Events = events.events(i) })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		const keys = 500
		for i := range keys {
			require.NoError(t, all[i%3].Set(ctx, fmt.Sprint(i), "v", peercache.WithTTL(3*time.Minute)))
		}
		require.Len(t, events.drain(), keys)
		c.Start(3)
		c.WaitAgree()
		c.Kill(0)
		c.WaitAgree()
		c.Shutdown(1)
		c.WaitAgree()
		time.Sleep(10 * time.Second)
		require.Empty(t, events.drain())
		time.Sleep(3 * time.Minute)
		lines := events.drain()
		require.Len(t, lines, keys)
		for _, line := range lines {
			require.Contains(t, line, "expired")
		}
	})
}

func TestKeyEventsReportEvictions(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		var events keyEventLog
		node, err := peercache.Start(ctx, peercache.Config{MaxBytes: 1 << 20, Events: events.events(0)})
		require.NoError(t, err)
		defer node.Close()
		c := clustertest.NewCache(t, node, peercache.Options[[]byte]{})
		living := make(map[string]bool)
		for i := range 3000 {
			require.NoError(t, c.Set(ctx, fmt.Sprint(i), make([]byte, 1<<10)))
			for _, line := range events.drain() {
				key := line[strings.LastIndex(line, "/")+1:]
				require.Equal(t, strings.Contains(line, "evicted"), living[key], line)
				living[key] = !living[key]
			}
		}
		evicted := 0
		for key, lives := range living {
			_, ok, err := c.Lookup(ctx, key)
			require.NoError(t, err)
			require.Equal(t, lives, ok, key)
			if !lives {
				evicted++
			}
		}
		require.Len(t, living, 3000)
		require.EqualValues(t, c.Stats().Evictions, evicted)
		require.Positive(t, evicted)
	})
}

// TestKeyEventsDoNotBlockWrites checks that a blocked callback does not delay
// writes. The oldest queued events are dropped instead.
func TestKeyEventsDoNotBlockWrites(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		release := make(chan struct{})
		var keys []string
		node, err := peercache.Start(ctx, peercache.Config{Events: &peercache.Events{Key: peercache.KeyEvents{
			Set: func(e peercache.KeyEvent) { <-release; keys = append(keys, e.Key) },
		}}})
		require.NoError(t, err)
		defer node.Close()
		c := clustertest.NewCache(t, node, peercache.Options[int]{})
		start := time.Now()
		for i := range 20_000 {
			require.NoError(t, c.Set(ctx, fmt.Sprint(i), i))
			if i == 0 {
				synctest.Wait() // Wait until the callback is blocked on the first event.
			}
		}
		require.Zero(t, time.Since(start))
		require.EqualValues(t, 20_000-1-16_384, node.Stats().KeyEventsDropped)
		require.Zero(t, node.Stats().EventsDropped)
		close(release)
		synctest.Wait()
		require.Len(t, keys, 16_385)
		require.Equal(t, []string{"0", "3616"}, keys[:2])
		require.Equal(t, "19999", keys[len(keys)-1])
	})
}

// TestKeyEventCallbackSeesCurrentValue checks that a read from within a Set
// callback returns the event's value or a newer one, even if the key was in the
// near cache.
func TestKeyEventCallbackSeesCurrentValue(t *testing.T) {
	var c *peercache.Cache[int]
	const writes = 5000
	made := make(chan struct{})
	done := make(chan struct{})
	var events int
	var old []string
	read := func(e peercache.KeyEvent) {
		<-made
		before, ok, err := c.LookupEntry(context.Background(), e.Key)
		if err != nil || !ok || before.Version.Compare(e.Version) < 0 {
			old = append(old, fmt.Sprint("entry ", before, err))
		}
		if v, err := c.Get(context.Background(), e.Key); err != nil || v < before.Value {
			old = append(old, fmt.Sprint(v, " and not ", before.Value, err))
		}
		events++
		if events == writes {
			close(done)
		}
	}
	node, err := peercache.Start(
		t.Context(),
		peercache.Config{Events: &peercache.Events{Key: peercache.KeyEvents{Set: read}}},
	)
	require.NoError(t, err)
	c = clustertest.NewCache(t, node, peercache.Options[int]{})
	close(made)
	for i := range writes {
		require.NoError(t, c.Set(t.Context(), "k", i))
		for range 5 {
			_, err := c.Get(t.Context(), "k")
			require.NoError(t, err)
		}
	}
	<-done // The callbacks read from the cache, so wait for them before closing the node.
	require.NoError(t, node.Close())
	require.Empty(t, slices.Compact(old))
}
