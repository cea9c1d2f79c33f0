package repair

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// A tagCluster has members of 1 MiB, whose tag tables hold 341 rows. Each value is
// its own tag.
type tagCluster struct {
	*peercachetest.Cluster
	t       *testing.T
	caches  []*peercache.Cache[string]
	source  clustertest.Source
	deleted int // number of unrelated tags that have been deleted
}

func newTagCluster(t *testing.T) *tagCluster {
	c := &tagCluster{t: t}
	c.Cluster = peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
	for _, n := range c.Nodes {
		c.open(n)
	}
	return c
}

func (c *tagCluster) open(n *peercache.Node) {
	c.caches = append(c.caches, clustertest.NewCache(c.t, n, peercache.Options[string]{
		Load: c.source.Load, TagsFor: func(_, value string) []string { return []string{value} },
	}))
}

const keysPerTag = 30

func keysOfTag(tag string) []string {
	return slices.Collect(maps.Keys(clustertest.PrefixedValues(tag, keysPerTag)))
}

// fill writes values with each tag, and reads them into the near caches.
func (c *tagCluster) fill(tags ...string) {
	for _, tag := range tags {
		for _, key := range keysOfTag(tag) {
			require.NoError(c.t, c.caches[0].Set(c.t.Context(), key, tag))
		}
		c.requireCount(tag, keysPerTag)
	}
}

func (c *tagCluster) requireCount(tag string, want int) {
	c.t.Helper()
	for i, cache := range c.caches {
		values, err := cache.LookupMany(c.t.Context(), keysOfTag(tag))
		require.NoError(c.t, err)
		require.Len(c.t, values, want, "tag %q in cache %d", tag, i)
	}
}

// deleteAndForget deletes a tag through cache i, followed by so many other tags that
// its row is dropped.
func (c *tagCluster) deleteAndForget(i int, tag string) {
	require.NoError(c.t, c.caches[i].DeleteTag(c.t.Context(), tag))
	for range 30 {
		c.deleted++
		require.NoError(c.t, c.caches[i].DeleteTag(c.t.Context(), keysOfTag(fmt.Sprint(c.deleted, "/"))...))
	}
}

func TestDeletedEntriesAreFreed(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("a", "b")
		for _, tag := range []string{"a", "b"} {
			require.NoError(t, c.caches[0].DeleteTag(t.Context(), tag))
		}
		time.Sleep(time.Second)
		for _, n := range c.Nodes {
			_, held := clustertest.InternalsOf(n).CacheUsage("things")
			require.Zero(t, held)
		}
	})
}

func TestEntriesSurviveUnrelatedDeletions(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("kept", "deleted")
		c.deleteAndForget(0, "deleted")
		for old := range 3 { // Replace all members.
			c.requireCount("deleted", 0)
			c.requireCount("kept", keysPerTag)
			c.open(c.Start(3 + old))
			c.deleteAndForget(1, "other")
			c.WaitAgree()
			require.Zero(t, c.Nodes[old].Stats().TagOverflows)
			c.Shutdown(old)
			c.caches = c.caches[1:]
		}
		c.WaitAgree()
		c.requireCount("kept", keysPerTag)
		time.Sleep(time.Second)
		c.requireCount("kept", keysPerTag)
		for _, key := range keysOfTag("kept") {
			_, from, _ := c.caches[0].GetWithSource(t.Context(), key)
			require.NotEqual(t, peercache.SourcePeer, from, "old entries must still have near copies")
		}
	})
}

func TestPausedMemberMissesDroppedRows(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("kept", "deleted")
		c.Pause(2)
		c.deleteAndForget(0, "deleted")
		c.Resume(2)
		c.requireCount("deleted", 0)
		c.WaitAgree()
		c.requireCount("deleted", 0)
		c.requireCount("kept", keysPerTag)
		require.NotZero(t, c.Nodes[2].Stats().TagOverflows)
	})
}

func TestBothSidesOfPartitionDropRows(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("a", "b")
		sessions := clustertest.NewStores(t, c.Cluster, "sessions")
		require.NoError(t, sessions[0].Set(t.Context(), "k", "v", peercache.WithTags("a")))
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		c.deleteAndForget(2, "a")
		c.deleteAndForget(0, "b")
		c.Network.HealAll()
		c.WaitAgree()
		c.requireCount("a", 0)
		c.requireCount("b", 0)
		clustertest.RequireAll(t, "k", "v", sessions...)
	})
}

func TestSlowLoadCannotOutlastDroppedRow(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.source.Delay = 5 * time.Second
		c.source.Set("old")
		go c.caches[0].Get(t.Context(), "k")
		time.Sleep(time.Second)
		c.source.Set("new")
		c.deleteAndForget(0, "old")
		clustertest.GetAll(t, 1, "k", "new", c.caches...)
	})
}

func TestSnapshotsAndDroppedRows(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		restored := newTagCluster(t)
		c.fill("kept", "deleted")
		o := snapshot.Options{Scope: snapshot.Cluster}
		before, _ := clustertest.Snapshot(t, c.Nodes[0], o)
		c.deleteAndForget(0, "deleted")
		time.Sleep(time.Second)
		after, _ := clustertest.Snapshot(t, c.StartClient(), o)
		for _, target := range []*tagCluster{c, restored} {
			for _, file := range [][]byte{after, before} {
				clustertest.Restore(t, target.Nodes[0], file, snapshot.RestoreOptions{})
				target.requireCount("deleted", 0)
				target.requireCount("kept", keysPerTag)
			}
		}
	})
}

func TestDeletionsOutpaceSlowLinks(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("kept")
		c.Network.DelayAll(40 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		for i := range 250 {
			wg.Go(func() { assert.NoError(t, c.caches[0].DeleteTag(ctx, keysOfTag(fmt.Sprint(i, "/"))...)) })
			time.Sleep(30 * time.Millisecond)
		}
		wg.Wait()
		require.NoError(t, ctx.Err())
		c.requireCount("kept", keysPerTag)
	})
}

// A member that was cut off drops rows of its own while it catches up.
func TestReturningMemberSparesConnectedMembers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newTagCluster(t)
		c.fill("kept")
		c.Network.DelayAll(2 * time.Millisecond)
		for range 4 {
			time.AfterFunc(100*time.Millisecond, func() { c.Network.Partition(c.Hosts(0, 1), c.Hosts(2)) })
			c.deleteAndForget(0, "other")
			time.Sleep(5 * time.Second)
			c.Network.HealAll()
			c.WaitAgree()
			time.Sleep(time.Second)
			require.Zero(t, c.Nodes[0].Stats().TagOverflows+c.Nodes[1].Stats().TagOverflows)
			c.requireCount("kept", keysPerTag)
		}
	})
}
