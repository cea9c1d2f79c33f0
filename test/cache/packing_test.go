package cache

import (
	"bytes"
	"context"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/rows"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/snapshot"
)

// This file tests the packing of small loaded values. Package bytestore tests the life of a table.

// rowClusterBytes is the MaxBytes of each member of a rowCluster.
const rowClusterBytes = 4 << 20

// A rowCluster has one cache whose loader returns the row whose ID is the key.
type rowCluster struct {
	*peercachetest.Cluster
	t       *testing.T
	options peercache.Options[string]
	row     func(id int) string        // may be replaced before the first read
	caches  []*peercache.Cache[string] // by node index
	loads   atomic.Int64
}

func (c *rowCluster) rowOf(key string) string {
	id, _ := strconv.Atoi(key)
	return c.row(id)
}

// listOfRows returns a value of 1.3 KB, which S2 compresses.
func listOfRows(id int) (list string) {
	for i := range 4 {
		list += rows.Account(4*id + i)
	}
	return list
}

// withRowsAndLists runs test with two members, once for rows and once for values in S2 format.
func withRowsAndLists(t *testing.T, test func(*testing.T, *rowCluster)) {
	for name, row := range map[string]func(int) string{"rows": rows.Account, "lists": listOfRows} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRowCluster(t, 2, peercache.Options[string]{TTL: time.Hour})
				c.row = row
				test(t, c)
			})
		})
	}
}

// newRowCluster starts the members. The members listed in plain set DisableCompression.
func newRowCluster(t *testing.T, members int, o peercache.Options[string], plain ...int) *rowCluster {
	c := &rowCluster{t: t, options: o, row: rows.Account}
	c.options.LoadMany = func(_ context.Context, keys []string) (map[string]string, error) {
		c.loads.Add(int64(len(keys)))
		values := make(map[string]string)
		for _, key := range keys {
			values[key] = c.rowOf(key)
		}
		return values, nil
	}
	withLimit := func(_ int, cfg *peercache.Config) { cfg.MaxBytes = rowClusterBytes }
	c.Cluster = peercachetest.NewCluster(t, members, withLimit)
	for i, node := range c.Nodes {
		o := c.options
		o.DisableCompression = slices.Contains(plain, i)
		c.caches = append(c.caches, clustertest.NewCache(t, node, o))
	}
	clustertest.WaitGracePeriod(c.Cluster)
	return c
}

// read reads the rows with the IDs from first up to end on the newest member, and returns
// the number of loads.
func (c *rowCluster) read(first, end int) (loads int) {
	before := c.loads.Load()
	for ids := range slices.Chunk(clustertest.UpTo(end)[first:], 100) {
		want := make(map[string]string)
		var keys []string
		for _, id := range ids {
			keys = append(keys, strconv.Itoa(id))
			want[strconv.Itoa(id)] = c.row(id)
		}
		got, err := c.caches[len(c.caches)-1].GetMany(c.t.Context(), keys)
		require.NoError(c.t, err)
		require.Equal(c.t, want, got)
		time.Sleep(10 * time.Millisecond)
	}
	time.Sleep(100 * time.Millisecond) // The last loads reach their replicas.
	return int(c.loads.Load() - before)
}

// fill reads new rows until member 0 has filled the given share of its store, and returns
// their number.
func (c *rowCluster) fill(share float64) (ids int) {
	for c.fullness(0) < share {
		c.read(ids, ids+100)
		ids += 100
	}
	return ids
}

func (c *rowCluster) fullness(member int) float64 {
	stats := clustertest.InternalsOf(c.Nodes[member]).Store.Entries.Stats()
	return float64(stats.Bytes) / float64(stats.MaxBytes)
}

// held returns the number of rows that the cluster holds.
func (c *rowCluster) held() int { return len(clustertest.Keys(c.t, c.caches[len(c.caches)-1])) }

func (c *rowCluster) isPacking(member int) bool {
	n := clustertest.InternalsOf(c.Nodes[member])
	return n.Store.Entries.IsPacking(n.Namespace("things").ID)
}

// replace starts a member, and shuts down an old member as soon as the new member is ready.
// The new member receives its rows before it opens the cache.
func (c *rowCluster) replace(old int) {
	node := c.Start(len(c.Nodes))
	require.NoError(c.t, node.WaitReady(c.t.Context()))
	c.caches = append(c.caches, clustertest.NewCache(c.t, node, c.options))
	c.Shutdown(old)
	c.WaitAgree()
}

func TestPackingHoldsMoreRows(t *testing.T) {
	long.Medium(t)
	for name, o := range map[string]peercache.Options[string]{
		"node's limit":  {TTL: time.Hour},
		"cache's limit": {TTL: time.Hour, MaxBytes: rowClusterBytes / 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				packed := newRowCluster(t, 1, o)
				plain := newRowCluster(t, 1, o, 0)
				for _, c := range []*rowCluster{packed, plain} {
					c.read(0, 25_000)
					require.NotZero(t, c.caches[0].Stats().Evictions)
					status := c.Nodes[0].Report(t.Context(), report.Options{})
					require.Equal(t, c == packed, status.Caches[0].Compresses)
				}
				require.Greater(t, packed.held(), plain.held()*17/10)
			})
		})
	}
}

func TestDisableCompressionAppliesToOneMember(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := newRowCluster(t, 3, peercache.Options[string]{}, 2)
		ids := c.fill(0.3)
		require.True(t, c.isPacking(0))
		require.True(t, c.isPacking(1))
		require.False(t, c.isPacking(2))
		require.Greater(t, c.fullness(2), 0.45)
		c.Shutdown(0)
		require.Zero(t, c.read(0, ids))
	})
}

// Even after S2, lists of rows share enough text for a table.
func TestValuesInS2FormatArePacked(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := newRowCluster(t, 1, peercache.Options[string]{})
		c.row = listOfRows
		c.read(0, 8000)
		require.Equal(t, 1, compressedCopies(c.Cluster, "7999"))
		require.True(t, c.isPacking(0))
		for key, e := range clustertest.Entries(t, c.caches[0]) {
			require.Equal(t, c.rowOf(key), e.Value)
		}
		require.Greater(t, c.held(), 6200, "about 6,650, and 5,130 with S2 alone")
	})
}

// The metadata of an entry, such as its tags, is stored beside the packed value.
func TestPackedValuesBehaveLikePlainValues(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := newRowCluster(t, 2, peercache.Options[string]{
			TTL:          time.Hour,
			StaleIfError: time.Hour,
			TagsFor:      func(key, _ string) []string { return []string{"last digit " + key[len(key)-1:]} },
		})
		ids := c.fill(0.3)
		require.True(t, c.isPacking(0) && c.isPacking(1))
		cache := c.caches[0]
		require.NoError(t, cache.Touch(ctx, "1", 2*time.Hour))
		touched, _, err := cache.LookupAndTouch(ctx, "2", 2*time.Hour)
		require.NoError(t, err)
		require.Equal(t, c.rowOf("2"), touched)
		updated, err := cache.Update(ctx, "3", func(old string, _ bool) (string, error) { return old, nil })
		require.NoError(t, err)
		require.Equal(t, c.rowOf("3"), updated)
		c.Kill(0)
		c.WaitAgree()
		require.Zero(t, c.read(0, ids))
		for key, e := range clustertest.Entries(t, c.caches[1]) {
			require.Equal(t, c.rowOf(key), e.Value)
		}
		require.NoError(t, c.caches[1].DeleteTag(ctx, "last digit 7"))
		require.Equal(t, ids/10, c.read(0, ids))
	})
}

func TestPackingResumesAfterClearAndResize(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := newRowCluster(t, 1, peercache.Options[string]{})
		ids := c.fill(0.7)
		require.NoError(t, c.caches[0].Clear(t.Context()))
		c.WaitFor("the table is freed", time.Minute, func() bool { return !c.isPacking(0) })
		require.Equal(t, ids, c.read(0, ids))

		require.NoError(t, c.Nodes[0].SetMaxBytes(64*rowClusterBytes))
		require.Zero(t, c.read(0, ids))
		require.NoError(t, c.Nodes[0].SetMaxBytes(64<<10))
		require.NotZero(t, c.read(0, ids))
		require.NoError(t, c.Nodes[0].SetMaxBytes(rowClusterBytes))
		c.read(0, ids)
		require.Zero(t, c.read(0, ids))
	})
}

// A snapshot holds plain values, which fit only if the restoring member packs them again.
func TestRestorePacksRows(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := newRowCluster(t, 1, peercache.Options[string]{TTL: time.Hour})
		ids := c.fill(0.7)
		file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: snapshot.Cluster})
		reader, err := snapshot.Open(bytes.NewReader(file))
		require.NoError(t, err)
		for e, err := range reader.Entries() {
			require.NoError(t, err)
			require.Equal(t, c.rowOf(e.Key), string(e.Value))
		}

		restored := newRowCluster(t, 1, c.options)
		clustertest.Restore(t, restored.Nodes[0], file, snapshot.RestoreOptions{})
		require.Zero(t, restored.read(0, ids))
	})
}

func TestDeployKeepsPackedRows(t *testing.T) {
	long.Medium(t)
	withRowsAndLists(t, func(t *testing.T, c *rowCluster) {
		ids := c.fill(0.7)
		c.replace(0)
		c.replace(1)
		require.Less(t, c.read(0, ids), ids/100)
	})
}

func TestDeployOfFullMembersKeepsMostPackedRows(t *testing.T) {
	long.Test(t)
	withRowsAndLists(t, func(t *testing.T, c *rowCluster) {
		c.read(0, 60_000)
		before := c.held()
		c.replace(0)
		c.replace(1)
		t.Log("rows", before, "kept", c.held())
		require.Greater(t, c.held(), before*3/4)
	})
}

// The rows of the member that goes grow to twice their size in a member without a table.
func TestMemberWithoutTableEvictsNoSession(t *testing.T) {
	long.Medium(t)
	stepAside := func(c *rowCluster) {
		defer clustertest.Overload(c.t, c.Cluster, 0, 200*time.Millisecond)()
		time.Sleep(3 * clustertest.StepAsideTime)
	}
	for name, tt := range map[string]struct {
		plain []int
		share float64
		event func(c *rowCluster)
	}{
		"a member is replaced":       {share: 0.7, event: func(c *rowCluster) { c.replace(0) }},
		"a member leaves":            {share: 0.45, plain: []int{2}, event: func(c *rowCluster) { c.Shutdown(0) }},
		"a member steps aside":       {share: 0.3, plain: []int{2}, event: stepAside},
		"a member cannot step aside": {share: 0.45, plain: []int{2}, event: stepAside},
		"a member steps aside after a join": {share: 0.5, event: func(c *rowCluster) {
			c.Start(len(c.Nodes))
			stepAside(c)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const count = 1000
				c := newRowCluster(t, 3, peercache.Options[string]{TTL: time.Hour}, tt.plain...)
				sessions := clustertest.NewStore(t, c.Nodes[1], "sessions")
				require.NoError(t, sessions.SetMany(t.Context(), sessionsOf("session", count)))
				c.fill(tt.share)
				require.Len(t, clustertest.Keys(t, sessions), count)
				tt.event(c)
				time.Sleep(time.Minute)
				require.Equal(t, count, len(clustertest.Keys(t, sessions)))
			})
		})
	}
}
