package linear

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
	"github.com/peercache/peercache/internal/testing/long"
)

// all returns the Caches of every live member.
func (cs *testCluster) all() (all []*Caches) {
	for _, m := range cs.Alive() {
		all = append(all, cs.of[m])
	}
	return all
}

// owners returns the Caches of the key's primary and of its first replica.
func (cs *testCluster) owners(key string) (primary, other *Caches) {
	t := cs.all()[0].placement.Load().current().view.Current
	for _, l := range cs.all() {
		switch owners := t.Owners(shardOf(protocol.CacheKey{Cache: "c", Key: key})); l.Incarnation {
		case t.Member(int(owners[0])).Incarnation:
			primary = l
		case t.Member(int(owners[1])).Incarnation:
			other = l
		}
	}
	return primary, other
}

func get(t *testing.T, l *Caches, key string) string {
	c, err := l.Get(t.Context(), protocol.CacheKey{Cache: "c", Key: key}, nil)
	require.NoError(t, err)
	if !c.Found {
		return ""
	}
	return string(c.Value)
}

// TestOwnersDie replaces members one at a time and checks that no value is lost
// as long as one owner of each key survives.
func TestOwnersDie(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		for i := range 200 {
			_, err := cs.all()[i%5].Change(t.Context(), set(fmt.Sprint(i), fmt.Sprint(i)))
			require.NoError(t, err)
		}
		for range 6 {
			cs.Kill(cs.Alive()[0])
			cs.UpdateViews()
			cs.Start(&grouptest.Member{})
			cs.Await(10*time.Second, "all shards are synced", cs.allSynced)
			time.Sleep(6 * time.Second) // wait for the dead voter to be replaced
		}
		for _, l := range cs.all() {
			require.Zero(t, l.LostShards())
			for i := range 200 {
				require.Equal(t, fmt.Sprint(i), get(t, l, fmt.Sprint(i)))
			}
		}
	})
}

// TestAllOwnersDie checks that shards that lose all their owners restart empty
// and are counted as lost, once the owners are proven dead.
func TestAllOwnersDie(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 7)
		time.Sleep(5 * time.Second)
		for i := range 100 {
			_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), "1"))
			require.NoError(t, err)
		}
		victims := cs.Alive()[5:]
		cs.Kill(victims[0])
		cs.Kill(victims[1])
		cs.UpdateViews()
		time.Sleep(5 * time.Second)
		for _, l := range cs.all() {
			require.Zero(t, l.LostShards(), "a refused connection does not prove a death")
		}
		cs.Start(&grouptest.Member{Replaces: victims[0]})
		cs.Start(&grouptest.Member{Replaces: victims[1]})
		cs.Await(10*time.Second, "all shards are synced", cs.allSynced)
		lost, held := int64(0), 0
		for _, l := range cs.all() {
			lost += l.LostShards()
		}
		require.Positive(t, lost)
		for i := range 100 {
			value := get(t, cs.all()[i%5], fmt.Sprint(i))
			if value == "1" {
				held++
			}
			_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), value+"2"))
			require.NoError(t, err)
		}
		require.Greater(t, held, 70)
	})
}

// TestExpiry checks that a value expires on all members at the same instant,
// even if their clocks drift.
func TestExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 0)
		for i := range 5 {
			cs.Start(&grouptest.Member{ClockRate: 0.99 + float64(i)*0.005})
		}
		cs.Await(10*time.Second, "all members have leases", grouptest.HaveLeases(cs.Members...))
		all, rounds := cs.all(), 10
		if !long.FullScale() {
			rounds = 2
		}
		for i := range rounds {
			key := fmt.Sprint(i)
			q := set(key, "1")
			q.TTL = 10 * time.Second
			_, err := all[0].Change(t.Context(), q)
			require.NoError(t, err)
			time.Sleep(9800 * time.Millisecond)
			for gone := false; !gone; time.Sleep(5 * time.Millisecond) {
				for _, l := range all {
					is := get(t, l, key) == ""
					require.False(t, gone && !is, "expired value reappeared")
					gone = is
				}
			}
			absent := set(key, "2")
			absent.Cond = true
			_, err = all[i%5].Change(t.Context(), absent)
			require.NoError(t, err)
			kept := set(key, "3")
			kept.KeepTTL = true
			_, err = all[i%5].Change(t.Context(), kept)
			require.NoError(t, err)
			time.Sleep(20 * time.Second)
			require.Equal(t, "3", get(t, all[i%5], key))
		}
	})
}

// TestLoadsAreDeduplicated checks that concurrent reads of a missing key share
// one load, and that a value loaded before a write is not stored.
func TestLoadsAreDeduplicated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		all := cs.all()
		var loads atomic.Int64
		var failure error
		loader := func(ctx context.Context) (protocol.LinearEntry, error) {
			n := loads.Add(1)
			time.Sleep(time.Second)
			return protocol.LinearEntry{Value: fmt.Append(nil, "load ", n)}, failure
		}
		getAll := func(key string, want string) {
			var callers sync.WaitGroup
			for i := range 50 {
				callers.Go(func() {
					c, err := all[i%5].Get(t.Context(), protocol.CacheKey{Cache: "c", Key: key}, loader)
					if failure != nil {
						require.ErrorContains(t, err, failure.Error())
						return
					}
					require.NoError(t, err)
					require.True(t, c.Found)
					require.Equal(t, want, string(c.Value))
				})
			}
			callers.Wait()
		}
		getAll("a", "load 1")
		getAll("a", "load 1")
		require.EqualValues(t, 1, loads.Load())

		writes := sync.WaitGroup{}
		writes.Go(func() {
			time.Sleep(500 * time.Millisecond)
			_, err := all[3].Change(t.Context(), del("b"))
			require.NoError(t, err)
		})
		getAll("b", "load 2")
		writes.Wait()
		require.Empty(t, get(t, all[2], "b"))
		getAll("b", "load 3")

		failure = errors.New("the source is down")
		getAll("c", "")
		require.EqualValues(t, 4, loads.Load())
	})
}

// TestLoaderDies checks that another member takes over a load when the loading
// member dies.
func TestLoaderDies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 4)
		name := protocol.CacheKey{Cache: "c", Key: "a"}
		var first sync.WaitGroup
		victim := cs.Alive()[3]
		first.Go(func() {
			_, _ = cs.of[victim].Get(t.Context(), name, func(ctx context.Context) (protocol.LinearEntry, error) {
				<-victim.Ctx.Done()
				return protocol.LinearEntry{}, ctx.Err()
			})
		})
		time.Sleep(100 * time.Millisecond)
		var others sync.WaitGroup
		for _, l := range cs.all()[:3] {
			others.Go(func() {
				c, err := l.Get(t.Context(), name, func(context.Context) (protocol.LinearEntry, error) {
					return protocol.LinearEntry{Value: []byte("v")}, nil
				})
				require.NoError(t, err)
				require.True(t, c.Found)
				require.Equal(t, "v", string(c.Value))
			})
		}
		time.Sleep(time.Second)
		cs.Kill(victim)
		cs.UpdateViews()
		start := time.Now()
		others.Wait()
		require.Less(t, time.Since(start), 5*time.Second)
		first.Wait()
	})
}

// TestDelegatedLoadIsLost delegates a load to a caller that never starts it.
// Another member must take over promptly, and its slow load must not be
// duplicated.
func TestDelegatedLoadIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		all := cs.all()
		name := protocol.CacheKey{Cache: "c", Key: "a"}
		p := all[0].placement.Load()
		primary, ok := p.primary(shardOf(name))
		require.True(t, ok)
		for _, l := range all {
			if l.Incarnation == primary.Incarnation {
				q := &protocol.LinearGet{CacheKey: name, Epoch: p.epochNumber(), LoadID: newID()}
				for range 2 { // simulate a retry after a lost response
					a := l.serveRead(t.Context(), q)
					require.Equal(t, protocol.ResponseLoad, a.Kind)
				}
			}
		}
		loads := 0
		start := time.Now()
		var gets sync.WaitGroup
		for _, l := range all {
			gets.Go(func() {
				c, err := l.Get(t.Context(), name, func(context.Context) (protocol.LinearEntry, error) {
					loads++
					time.Sleep(10 * time.Second)
					return protocol.LinearEntry{Value: []byte("v")}, nil
				})
				require.NoError(t, err)
				require.Equal(t, "v", string(c.Value))
			})
		}
		gets.Wait()
		require.Less(t, time.Since(start), 12*time.Second)
		require.Equal(t, 1, loads)
	})
}

// TestFull checks that a full store evicts loaded values first, then rejects
// writes with ErrFull, and never loses a written value.
func TestFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		all := cs.all()
		value := string(make([]byte, 10_000))
		load := func(context.Context) (protocol.LinearEntry, error) {
			return protocol.LinearEntry{Value: []byte(value)}, nil
		}
		for i := range 300 { // exceed the capacity
			c, err := all[i%3].Get(t.Context(), protocol.CacheKey{Cache: "loaded", Key: fmt.Sprint(i)}, load)
			require.NoError(t, err)
			require.True(t, c.Found)
		}
		held := make(map[string]string)
		full := 0
		for i := range 300 {
			key := fmt.Sprint(i)
			if _, err := all[i%3].Change(t.Context(), set(key, value)); err == nil {
				held[key] = value
			} else {
				require.ErrorIs(t, err, protocol.ErrFull)
				full++
			}
		}
		require.Greater(t, len(held), 50)
		require.Positive(t, full)
		for key := range held {
			require.Len(t, get(t, all[0], key), len(value))
			_, err := all[1].Change(t.Context(), set(key, "less"))
			require.NoError(t, err)
			break
		}
		for i := range 300 {
			if key := fmt.Sprint(i); held[key] == "" {
				require.Empty(t, get(t, all[i%3], key))
			}
		}
	})
}

// TestScanCountAndClear checks Scan, Count and Clear right after a member has
// died.
func TestScanCountAndClear(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 4)
		time.Sleep(5 * time.Second)
		all := cs.all()
		const keys = 500
		for i := range keys {
			_, err := all[i%4].Change(t.Context(), set(fmt.Sprint(i), fmt.Sprint(i)))
			require.NoError(t, err)
			other := set(fmt.Sprint(i), "other")
			other.Cache = "other"
			_, err = all[i%4].Change(t.Context(), other)
			require.NoError(t, err)
		}
		cs.Kill(cs.Alive()[3])
		for _, l := range all[:3] {
			count, err := l.Count(t.Context(), "c")
			require.NoError(t, err)
			require.Equal(t, keys, count)
			seen := make(map[string]string)
			for next := (protocol.Cursor{}); ; {
				var found []protocol.LinearEntry
				found, next, err = l.Scan(t.Context(), "c", next, 37, true)
				require.NoError(t, err)
				for _, c := range found {
					require.Empty(t, seen[c.Key], "key returned twice")
					seen[c.Key] = string(c.Value)
				}
				if next == (protocol.Cursor{}) {
					break
				}
			}
			require.Len(t, seen, keys)
			require.Equal(t, "7", seen["7"])
		}
		require.NoError(t, all[1].Clear(t.Context(), "c"))
		for _, l := range all[:3] {
			count, err := l.Count(t.Context(), "c")
			require.NoError(t, err)
			require.Zero(t, count)
			count, err = l.Count(t.Context(), "other")
			require.NoError(t, err)
			require.Equal(t, keys, count)
			require.Empty(t, get(t, l, "7"))
		}
	})
}
