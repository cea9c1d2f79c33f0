package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/parts"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// A mismatchLog collects the replica mismatches that the audit reports.
type mismatchLog struct {
	mu  sync.Mutex
	all []report.Disagreement
}

func (t *mismatchLog) add(d report.Disagreement) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.all = append(t.all, d)
}

func (t *mismatchLog) list() []report.Disagreement {
	t.mu.Lock()
	defer t.mu.Unlock()
	return append([]report.Disagreement(nil), t.all...)
}

// everyWrite configures a node to audit every write and to report mismatches to
// t.
func (t *mismatchLog) everyWrite(_ int, c *peercache.Config) {
	c.AuditSampleEvery = 1
	c.Events = &peercache.Events{ReplicaMismatch: t.add}
}

func TestAuditReportsLostWrite(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		var found mismatchLog
		var log clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, found.everyWrite, func(i int, c *peercache.Config) {
			if i == 0 {
				c.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
			}
		})
		n := c.Nodes[0]
		ctx := t.Context()
		users, err := peercache.New(n, "users", peercache.Options[string]{})
		require.NoError(t, err)
		owners := n.Owners("users", "42")
		var replica parts.Parts
		for _, node := range c.Nodes {
			if node.Self() == owners[1] {
				replica = parts.Of(node)
			}
		}
		require.NoError(t, users.Set(ctx, "42", "before"))
		ns := replica.Store.LookupNamespace([]byte("users"))
		value, before, ok := replica.Store.Entries.Peek(ns.Key("42"), nil)
		require.True(t, ok)
		time.Sleep(2 * time.Minute)
		require.Equal(
			t,
			[]peercache.AuditStats{
				{After: time.Second, Checked: 1},
				{After: 10 * time.Second, Checked: 1},
				{After: time.Minute, Checked: 1},
			},
			n.Stats().Audits,
		)

		// Simulate a lost write by resetting the replica to the previous value.
		require.NoError(t, users.Set(ctx, "42", "after"))
		replica.Store.Entries.Remove(ns.Key("42"))
		require.NoError(t, replica.Store.Entries.Put(ns.Key("42"), before, value))
		c.WaitFor("the mismatch is reported", 10*time.Second, func() bool { return len(found.list()) == 1 })
		d := found.list()[0]
		require.Equal(t, "users", d.Cache)
		require.Contains(t, log.Text(), "hash="+d.Hash)
		require.NotContains(t, log.Text(), fmt.Sprintf("%016x", ring.Hash(ring.Keyspace("users"), "42")))
		require.Contains(t, d.String(), "is missing on "+owners[1].Name+" but present on "+owners[0].Name)
		require.Equal(t, 1, strings.Count(log.Text(), "replica mismatch"), log.Text())
		require.Equal(t, peercache.AuditStats{After: time.Second, Checked: 2, Mismatches: 1}, n.Stats().Audits[0])

		r := c.Nodes[1].Report(ctx, report.Options{})
		require.Equal(t, report.Mismatch, r.Events[0].Kind)
		require.Len(t, r.Problems, 1)
		require.Equal(t, report.Alarm, r.Problems[0].Severity)
		require.Contains(t, r.Problems[0].What, owners[1].Name)

		// Lose a write in a second cache, leaving the replica with no entry at
		// all. The mismatch is reported, but the rate-limited warning is not
		// logged again.
		others, err := peercache.New(n, "others", peercache.Options[string]{})
		require.NoError(t, err)
		key := ""
		for i := 0; key == ""; i++ {
			if o := n.Owners("others", fmt.Sprint(i)); o[1] == owners[1] && o[0] != n.Self() {
				key = fmt.Sprint(i)
			}
		}
		require.NoError(t, others.Set(ctx, key, "v"))
		replica.Store.Entries.Remove(replica.Store.LookupNamespace([]byte("others")).Key(key))
		time.Sleep(10 * time.Second)
		require.Len(t, found.list(), 2)
		require.Equal(t, 1, strings.Count(log.Text(), "replica mismatch"))
		time.Sleep(10 * time.Minute)
		require.Len(t, found.list(), 2, "each mismatch is reported once")
		require.Equal(t, int64(2), n.Stats().Audits[2].Mismatches)
		require.Empty(t, c.Nodes[1].Report(ctx, report.Options{}).Problems)
	})
}

func TestAuditSampleRate(t *testing.T) {
	long.Test(t)
	for _, every := range []int{-1, 0, 1, 10, math.MaxInt} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 1, func(_ int, c *peercache.Config) { c.AuditSampleEvery = every })
			cache, err := peercache.New(c.Nodes[0], "users", peercache.Options[int]{})
			require.NoError(t, err)
			values := make(map[string]int)
			for i := range 100 {
				values[fmt.Sprint(i)] = i
			}
			const writes = 20_000
			for range writes / len(values) {
				require.NoError(t, cache.SetMany(t.Context(), values))
				time.Sleep(time.Second)
			}
			time.Sleep(2 * time.Second)
			checked := c.Nodes[0].Stats().Audits[0].Checked
			switch every {
			case -1, math.MaxInt:
				require.Zero(t, checked)
			case 1: // The memory limit caps the number of pending samples.
				require.Greater(t, checked, int64(4000))
			default:
				require.InEpsilon(t, writes/cmp.Or(every, 1000), checked, 0.3)
			}
		})
	}
}

// TestRestartRepairsLostWrite checks that restarting a member restores a write
// that it had lost, as docs/TROUBLESHOOTING.md recommends.
func TestRestartRepairsLostWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{})
		require.NoError(t, err)
		owner := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
			return n != c.Nodes[0] && slices.Contains(c.Nodes[0].Owners("users", "42"), n.Self())
		})
		var ver peercache.Version
		require.NoError(t, users.Set(t.Context(), "42", "v", peercache.ReportVersion(&ver)))
		lossy := parts.Of(c.Nodes[owner]).Store
		lossy.Entries.Remove(lossy.LookupNamespace([]byte("users")).Key("42"))
		time.Sleep(time.Minute)
		c.Restart(owner)
		c.WaitAgree()
		for _, h := range c.Nodes[0].InspectKey(t.Context(), "users", "42") {
			require.Equal(t, ver.String(), h.Version, h.Name)
		}
	})
}

// TestNoFalseAlarm checks that the audit reports no mismatches during random
// operations, evictions and membership changes.
func TestNoFalseAlarm(t *testing.T) {
	long.Test(t)
	for _, size := range []int64{0, 64 << 10} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runWithChurn(t, size, 3000) })
		})
	}
}

func runWithChurn(t *testing.T, size int64, writes int64) {
	var found mismatchLog
	c := peercachetest.NewCluster(t, 4, found.everyWrite, func(_ int, c *peercache.Config) { c.MaxBytes = size })
	client := c.StartClient(func(c *peercache.Config) { found.everyWrite(0, c) })
	require.NoError(t, client.WaitReady(t.Context()))
	var done atomic.Int64
	var writers sync.WaitGroup
	for i, n := range []*peercache.Node{c.Nodes[0], c.Nodes[1], client} {
		cache, err := peercache.New(n, "users", peercache.Options[string]{
			Load: func(_ context.Context, key string) (string, error) { return key, nil },
		})
		require.NoError(t, err)
		for j := range 4 {
			writers.Go(func() {
				r := rand.New(rand.NewPCG(uint64(i), uint64(j)))
				for done.Add(1) < writes {
					assert.NoError(t, randomOp(t.Context(), cache, r, 1000))
					time.Sleep(time.Duration(r.IntN(300)) * time.Millisecond)
				}
			})
		}
	}
	for round := 0; done.Load() < writes; round++ {
		time.Sleep(5 * time.Second)
		switch round % 4 {
		case 0:
			c.Kill(3)
		case 1, 3:
			c.Start(3)
		case 2:
			c.Shutdown(3)
		}
		c.WaitAgree()
	}
	writers.Wait()
	time.Sleep(2 * time.Minute)
	for _, d := range found.list() {
		t.Errorf("%v\n%+v", d, d.Holders)
	}
	for _, n := range append(c.Running(), client) {
		t.Log(n.Stats().Audits)
	}
}

// randomOp performs a random operation on one of the given number of keys, or
// occasionally clears the cache.
func randomOp(ctx context.Context, cache *peercache.Cache[string], r *rand.Rand, numKeys int) (err error) {
	key := fmt.Sprint(r.IntN(numKeys))
	switch r.IntN(20) {
	case 0, 1, 2:
		err = cache.Delete(ctx, key)
	case 3, 4:
		err = cache.Set(ctx, key, "brief", peercache.WithTTL(time.Duration(r.IntN(5000))*time.Millisecond))
	case 5:
		_, err = cache.Update(ctx, key, func(string, bool) (string, error) { return "updated", nil })
	case 6:
		err = cache.Set(ctx, key, "new", peercache.IfAbsent())
	case 7, 8, 9:
		_, _, err = cache.Lookup(ctx, key)
	case 10:
		if r.IntN(50) == 0 {
			err = cache.Clear(ctx)
		}
	default:
		err = cache.Set(ctx, key, strings.Repeat("v", r.IntN(300)))
	}
	if errors.Is(err, peercache.ErrConflict) {
		return nil
	}
	return err
}
