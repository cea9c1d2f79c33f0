package load

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

var tagOptions = peercache.Options[string]{TagsFor: tagByPrefix, NegativeTTL: time.Hour}

// taggedKeys has keys with the tag "ada" on all members.
var taggedKeys = slices.Clip(clustertest.NumberedKeys("ada/", 40))

// setAll writes "old" to keys.
func (c *databaseCluster) setAll(keys ...string) {
	for _, key := range keys {
		require.NoError(c.t, c.serving()[0].Set(c.t.Context(), key, "old"))
	}
}

// requireGone fails the test if a node in service has a value for one of the keys.
func (c *databaseCluster) requireGone(keys ...string) {
	c.t.Helper()
	var wg sync.WaitGroup
	for i, cache := range c.serving() {
		for _, key := range keys {
			wg.Go(func() {
				if v, found, err := cache.Lookup(c.t.Context(), key); found || err != nil {
					c.t.Errorf("cache %d: Lookup(%q) = %q, %v", i, key, v, err)
				}
			})
		}
	}
	wg.Wait()
}

func (c *databaseCluster) deleteTag(i int, tags ...string) {
	c.t.Helper()
	require.NoError(c.t, c.caches[i].DeleteTag(c.t.Context(), tags...))
}

// TestDeleteTag checks which entries and near copies a DeleteTag removes.
func TestDeleteTag(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, tagOptions)
		other := clustertest.NewStore(t, c.Nodes[0], "other")
		require.NoError(t, other.Set(ctx, "k", "kept", peercache.WithTags("ada")))
		require.NoError(t, c.caches[0].Set(ctx, "written", "v1", peercache.WithTags("x"), peercache.WithTags("ada")))
		require.NoError(t, c.caches[0].SetMany(ctx, map[string]string{"batch": "v1"}, peercache.WithTags("eve")))
		c.db.set("ada/missing", noRow)
		c.requireAllFail("ada/missing", peercache.ErrNotFound)
		for _, key := range []string{"ada/1", "written", "batch", "bob/1", "untagged"} {
			c.warm(key, "v1")
		}

		c.deleteTag(3, "ada", "eve", "unused")
		c.requireGone("ada/1", "written", "batch")
		for i := range c.caches {
			c.requireFrom(i, "bob/1", "v1", peercache.SourceNear)
			c.requireFrom(i, "untagged", "v1", peercache.SourceNear)
		}
		c.requireAllFail("ada/missing", peercache.ErrNotFound)
		require.Equal(t, 1, c.db.count("ada/missing"))
		require.ElementsMatch(t, []string{"bob/1", "untagged"}, clustertest.Keys(t, c.caches[0]))
		clustertest.RequireAll(t, "k", "kept", other)

		require.NoError(t, c.caches[0].Set(ctx, "ada/1", "new", peercache.IfAbsent()))
		c.warm("ada/1", "new")
	})
}

// TestTagsAreKept checks that Touch, Update and KeepTags keep the tags of an entry,
// and that Set replaces them.
func TestTagsAreKept(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, peercache.Options[string]{})
		cache := c.caches[0]
		for _, key := range []string{"touched", "updated", "swapped", "replaced"} {
			require.NoError(t, cache.Set(ctx, key, "old", peercache.WithTags("ada")))
		}
		require.NoError(t, cache.Touch(ctx, "touched", time.Hour))
		require.NoError(t, clustertest.Err(cache.Update(ctx, "updated", func(string, bool) (string, error) {
			return "new", nil
		},
			peercache.WithTags("bob"))))
		e, _, err := cache.LookupEntry(ctx, "swapped")
		require.NoError(t, err)
		require.NoError(t, cache.Set(ctx, "swapped", "new", peercache.IfVersion(e.Version), e.KeepTags()))
		require.NoError(t, cache.Set(ctx, "replaced", "new"))
		c.deleteTag(1, "ada")
		c.requireGone("touched", "updated", "swapped")
		c.requireAll("replaced", "new")
	})
}

// TestDerivedTagsFollowTheValue checks that a modified value loses the tags that
// TagsFor derived from its earlier values.
func TestDerivedTagsFollowTheValue(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, peercache.Options[string]{
			TagsFor: func(_, v string) []string { return []string{v} },
		})
		cache := c.caches[0]
		for _, key := range []string{"updated", "swapped"} {
			require.NoError(t, cache.Set(ctx, key, "first", peercache.WithTags("ada")))
		}
		for _, v := range clustertest.NumberedKeys("value", 40) {
			require.NoError(t, clustertest.Err(cache.Update(ctx, "updated", func(string, bool) (string, error) {
				return v, nil
			})))
			e, _, err := cache.LookupEntry(ctx, "swapped")
			require.NoError(t, err)
			require.NoError(t, cache.Set(ctx, "swapped", v, peercache.IfVersion(e.Version), e.KeepTags()))
		}
		c.deleteTag(1, "first")
		count, err := cache.Len(ctx)
		require.NoError(t, err)
		require.Equal(t, 2, count)
		c.deleteTag(1, "ada")
		c.requireGone("updated", "swapped")
	})
}

// TestTagLimits checks that a call with too many or too long tags changes nothing.
func TestTagLimits(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, tagOptions)
		cache := c.caches[0]
		longest := strings.Repeat("x", 255)
		most := peercache.WithTags(append(clustertest.NumberedKeys("tag", 14), longest, longest, "ada")...)
		require.NoError(t, cache.Set(ctx, "ada/1", "old", most))
		update := func(string, bool) (string, error) { return "new", nil }
		for _, err := range []error{
			cache.Set(ctx, "ada/1", "new", peercache.WithTags(clustertest.NumberedKeys("tag", 16)...)),
			cache.Set(ctx, "ada/1", "new", peercache.WithTags(longest+"x")),
			clustertest.Err(cache.Update(ctx, "ada/1", update, peercache.WithTags("one more"))),
			cache.DeleteTag(ctx, "ada", longest+"x"),
		} {
			require.ErrorIs(t, err, peercache.ErrTooLarge)
		}
		c.requireAll("ada/1", "old")
		_, err := cache.Get(ctx, longest+"x/1")
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.ErrorContains(t, err, "tag is 256 bytes")

		require.NoError(t, cache.DeleteTag(ctx))
		require.NoError(t, cache.DeleteTag(ctx, append(clustertest.NumberedKeys("unused", 3000), longest)...))
		c.requireGone("ada/1")
	})
}

// pageOptions gives a value a tag for each of its words.
var pageOptions = peercache.Options[string]{TagsFor: func(_, page string) []string { return strings.Fields(page) }}

// pageOf returns a value that has count tags under pageOptions.
func pageOf(count int) string { return strings.Join(clustertest.NumberedKeys("row", count), " ") }

// TestLoadedValueWithTooManyTags checks that such a value is loaded once, and that every DeleteTag
// of its cache removes it.
func TestLoadedValueWithTooManyTags(t *testing.T) {
	long.Medium(t)
	type cache = *peercache.Cache[string]
	for name, read := range map[string]func(c *databaseCluster, from cache) (string, error){
		"Get": func(c *databaseCluster, from cache) (string, error) { return from.Get(c.t.Context(), "page") },
		"GetMany": func(c *databaseCluster, from cache) (string, error) {
			pages, err := from.GetMany(c.t.Context(), []string{"page", "other"})
			return pages["page"], err
		},
		"GetOrLoad": func(c *databaseCluster, from cache) (string, error) {
			return from.GetOrLoad(c.t.Context(), "page", func(ctx context.Context) (string, error) {
				return c.db.Load(ctx, "page")
			}, peercache.WithTags("category"))
		},
		"GetManyOrLoad": func(c *databaseCluster, from cache) (string, error) {
			pages, err := from.GetManyOrLoad(c.t.Context(), []string{"page", "other"}, c.db.LoadMany)
			return pages["page"], err
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, pageOptions)
				client := clustertest.NewCache(t, c.StartClient(), c.opts)
				c.db.set("page", pageOf(20))
				unrelated := clustertest.NewStore(t, c.Nodes[0], "unrelated")
				for i, tag := range []string{"row0", "row19", "category", "unused"} {
					for _, from := range append(c.serving(), client) {
						page, err := read(c, from)
						require.NoError(t, err)
						require.Equal(t, pageOf(20), page)
						require.NoError(t, unrelated.DeleteTag(t.Context(), tag))
					}
					c.warm("page", pageOf(20))
					require.Equal(t, i+1, c.db.count("page"))
					c.deleteTag(i, tag)
					c.requireGone("page")
				}
				require.Len(t, c.logs.Matching("level=WARN", "too many tags", "cache=things", "limit is 16"), 1)
				require.Zero(t, c.total(func(s peercache.CacheStats) int64 { return s.EncodeErrors }))
			})
		})
	}
}

// TestWritesToValueWithTooManyTags checks that the limit applies to the written value, and that a
// modified value still depends on every tag.
func TestWritesToValueWithTooManyTags(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, pageOptions)
		cache := c.caches[0]
		c.db.set("page", pageOf(20))
		for _, modify := range []func(page string, opts ...peercache.SetOption) error{
			func(page string, opts ...peercache.SetOption) error {
				replace := func(string, bool) (string, error) { return page, nil }
				return clustertest.Err(cache.Update(ctx, "page", replace, opts...))
			},
			func(page string, opts ...peercache.SetOption) error {
				e, _, err := cache.LookupEntry(ctx, "page")
				require.NoError(t, err)
				return cache.Set(ctx, "page", page, append(opts, peercache.IfVersion(e.Version), e.KeepTags())...)
			},
		} {
			c.requireAll("page", pageOf(20))
			require.ErrorIs(t, modify(pageOf(17)), peercache.ErrTooLarge)
			require.ErrorIs(t, modify(pageOf(16), peercache.WithTags("one more")), peercache.ErrTooLarge)
			c.requireAll("page", pageOf(20))
			for _, count := range []int{16, 1} {
				require.NoError(t, modify(pageOf(count)))
				c.requireAll("page", pageOf(count))
			}
			c.deleteTag(1, "unused")
			c.requireGone("page")
		}

		c.requireAll("page", pageOf(20))
		require.ErrorIs(t, cache.Set(ctx, "page", pageOf(17)), peercache.ErrTooLarge)
		require.NoError(t, cache.Set(ctx, "page", pageOf(16)))
		c.deleteTag(1, "unused")
		c.requireAll("page", pageOf(16))

		tooMany := peercache.WithTags(clustertest.NumberedKeys("tag", 17)...)
		_, err := cache.GetOrLoad(ctx, "new", after(0, "v", nil), tooMany)
		require.ErrorIs(t, err, peercache.ErrTooLarge)
		c.db.set("overlong", pageOf(20)+" "+strings.Repeat("x", 256))
		_, err = cache.Get(ctx, "overlong")
		require.ErrorContains(t, err, "tag is 256 bytes")
	})
}

// TestDeleteTagDuringLoad checks that the result of a load in flight is not kept,
// and is returned only to the callers that joined the load before the deletion.
func TestDeleteTagDuringLoad(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.db.setDelay(time.Second)
		for _, joiners := range []int{0, 5} {
			key := fmt.Sprint("ada/", joiners)
			var wg sync.WaitGroup
			for _, cache := range c.caches[:2] {
				wg.Go(func() { clustertest.RequireAll(t, key, "v1", cache) })
				time.Sleep(100 * time.Millisecond)
			}
			c.db.set(key, "v2")
			c.deleteTag(1, "ada")
			clustertest.GetAll(t, joiners, key, "v2", c.caches...)
			wg.Wait()
			c.requireAll(key, "v2")
			require.Equal(t, 2, c.db.count(key))
		}
	})
}

// TestReadsProgressUnderConstantDeleteTag checks that a tag that is deleted faster
// than a key can be loaded does not starve the key's readers.
func TestReadsProgressUnderConstantDeleteTag(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.db.setDelay(100 * time.Millisecond)
		stop := c.readInBackground(7*time.Millisecond, "ada/1")
		for range 100 {
			c.deleteTag(0, "ada")
			time.Sleep(20 * time.Millisecond)
		}
		for _, r := range stop() {
			require.NoError(t, r.err)
			require.Less(t, r.took, 450*time.Millisecond)
		}
	})
}

// TestDeleteTagWithSkewedClocks checks that a DeleteTag removes the earlier writes of
// a member whose clock is ahead, and spares the later writes of one that is behind.
func TestDeleteTagWithSkewedClocks(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const skew = 300 * time.Millisecond
		c := newDatabaseCluster(t, tagOptions)
		clustertest.SetClock(c.Cluster, 1, skew)
		clustertest.SetClock(c.Cluster, 2, -skew)
		time.Sleep(5 * time.Second)
		for i := range 20 {
			// A replica of the write is the only other member that sees its version.
			time.Sleep(time.Second)
			key := clustertest.KeyOf(c.Cluster, 1, 3)
			tag := peercache.WithTags("ada")
			require.NoError(t, c.caches[1].Set(t.Context(), key, "old", tag))
			c.deleteTag(i%5, "ada")
			later := clustertest.KeyOf(c.Cluster, 2, 4)
			require.NoError(t, c.caches[2].Set(t.Context(), later, "new", tag))
			c.requireGone(key)
			c.requireAll(later, "new")
		}
	})
}

// TestAllMembersRecordTheSameDeletion checks the result of the second round. If the
// members kept their own timestamps, they could disagree about an entry.
func TestAllMembersRecordTheSameDeletion(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		clustertest.SetClock(c.Cluster, 1, 300*time.Millisecond)
		c.deleteTag(0, "ada")
		want := clustertest.InternalsOf(c.Nodes[1]).Store.Tags.Digest()
		for _, n := range c.Nodes {
			require.Equal(t, want, clustertest.InternalsOf(n).Store.Tags.Digest())
		}
	})
}

// TestDeleteTagDuringConditionalWrite checks that a compare-and-swap fails if its
// entry is deleted between the evaluation of the condition and the commit.
func TestDeleteTagDuringConditionalWrite(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{})
		key := clustertest.KeyOf(c.Cluster, 0, 1)
		var version peercache.Version
		require.NoError(t, c.caches[0].Set(t.Context(), key, "old",
			peercache.WithTags("ada"), peercache.ReportVersion(&version)))
		c.Network.Delay(c.Host(0), c.Host(1), 50*time.Millisecond)
		time.AfterFunc(10*time.Millisecond, func() { _ = c.caches[2].DeleteTag(t.Context(), "ada") })
		require.ErrorIs(t,
			c.caches[0].Set(t.Context(), key, "new", peercache.IfVersion(version)), peercache.ErrConflict)
	})
}

// TestIfAbsentIgnoresDeadLoadOnReplica checks that a loaded value that only a replica
// still stores does not block IfAbsent once it has expired or been deleted.
func TestIfAbsentIgnoresDeadLoadOnReplica(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{TagsFor: tagByPrefix, TTL: time.Minute})
		for key, remove := range map[string]func(){
			"ada/1": func() {
				c.deleteTag(0, "bob") // The pause after this sweep leaves the dead entry in place.
				time.Sleep(time.Millisecond)
				c.deleteTag(0, "ada")
			},
			"expired": func() { time.Sleep(time.Minute) },
		} {
			primary := clustertest.InternalsOf(c.Nodes[clustertest.OwnersOf(c.Cluster, key)[0]])
			require.NoError(t, c.caches[0].Delete(t.Context(), key))
			tombstone, _ := primary.Peek("things", key)
			c.requireAll(key, "v1")
			time.Sleep(time.Second)
			primary.Evict("things", key)
			if key != "expired" { // Leave the primary as if it had missed the load.
				_, applied, _ := primary.Store.Apply(primary.Namespace("things"), key, tombstone, store.FromPeerAhead)
				require.True(t, applied)
			}
			remove()
			require.NoError(t, c.caches[0].Set(t.Context(), key, "new", peercache.IfAbsent()), key)
		}
	})
}

// TestDeleteTagSurvivesMembershipChanges replaces all members after a DeleteTag.
func TestDeleteTagSurvivesMembershipChanges(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.setAll(append(taggedKeys, "bob/1")...)
		file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: snapshot.Cluster})
		c.stop(4, c.Kill)
		c.deleteTag(0, "ada")
		c.requireGone(taggedKeys...)
		c.start(4)
		c.start(5)
		for i := range 4 {
			c.stop(i, []func(int){c.Kill, c.Shutdown}[i%2])
			c.start(i)
			c.requireGone(taggedKeys...)
		}
		clustertest.Restore(t, c.Nodes[0], file, snapshot.RestoreOptions{})
		c.requireGone(taggedKeys...)
		c.requireAll("bob/1", "old")
	})
}

// A read repair merges the tag table of each member that has new deletions for the key's cache,
// even if the key has no tags. A large table must not cost the read a long series of round trips.
// The read does not wait for the table at all if the deleted tags belong to another cache.
func TestReadRepairWithLargeTagTable(t *testing.T) {
	long.Medium(t)
	for _, tc := range []struct {
		name          string
		isOtherCache  bool
		maxRoundTrips time.Duration // including the rejoin after the pause
	}{
		{"same cache", false, 25},
		{"other cache", true, 12},
	} {
		t.Run(tc.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 256 << 20 })
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
				tagged := caches[1]
				if tc.isOtherCache {
					var err error
					tagged, err = peercache.New(c.Nodes[1], "other", peercache.Options[string]{})
					require.NoError(t, err)
				}
				keys := clustertest.NumberedKeys("key", 40)
				for _, key := range keys {
					require.NoError(t, caches[1].Set(t.Context(), key, "v"))
				}
				c.Pause(0)
				clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
				require.NoError(t, tagged.DeleteTag(t.Context(), clustertest.NumberedKeys("tag", 45_000)...))
				const roundTrip = 20 * time.Millisecond
				c.Network.DelayAll(roundTrip / 2)
				c.Resume(0)
				took := clustertest.Elapsed(func() {
					values, err := caches[0].GetMany(t.Context(), keys)
					require.NoError(t, err)
					require.Len(t, values, len(keys))
				})
				require.Less(t, took, tc.maxRoundTrips*roundTrip)
			})
		})
	}
}

// A member that is starved of CPU time can take seconds to read a request, and then rejects the
// first round as too late. The first retry must allow for that delay.
func TestDeleteTagWithSlowMember(t *testing.T) {
	for _, delay := range []time.Duration{600 * time.Millisecond, 1200 * time.Millisecond, 2500 * time.Millisecond} {
		t.Run(delay.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) {
					cfg.Heartbeat.Interval = 200 * time.Millisecond
					cfg.Heartbeat.Timeout = 20 * time.Second // keeps the slow member in the view
				})
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
				require.NoError(t, caches[0].Set(t.Context(), "key", "v", peercache.WithTags("tag")))
				c.Network.Delay(c.Host(0), c.Host(1), delay)
				took := clustertest.Elapsed(func() { require.NoError(t, caches[0].DeleteTag(t.Context(), "tag")) })
				require.Less(t, took, 4*delay, "a rejected first round, its retry, and the second round")
				c.Network.Delay(c.Host(0), c.Host(1), 0)
				require.ErrorIs(t, clustertest.Err(caches[1].Get(t.Context(), "key")), peercache.ErrNotFound)
			})
		})
	}
}

// TestDeleteTagWaitsForSilentMember checks the delay and the error that a member
// without power causes.
func TestDeleteTagWaitsForSilentMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.setAll(taggedKeys...)
		silent := c.Nodes[4].Self()
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{})
		c.stop(4, c.Vanish)
		for _, cache := range []*peercache.Cache[string]{c.caches[0], client} {
			ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
			var partial *peercache.PartialWriteError
			require.ErrorAs(t, cache.DeleteTag(ctx, "ada"), &partial)
			cancel()
			require.Len(t, partial.Missing, 1)
			require.Equal(t, silent.Incarnation, partial.Missing[0].Incarnation)
		}
		require.Less(t, clustertest.Elapsed(func() {
			c.deleteTag(0, "ada")
		}), clustertest.FailureDetectionTime+time.Second)
		c.requireGone(taggedKeys...)
	})
}

// TestDeleteTagOutlastsLeaseOfRemovedMember uses a failure detector that is faster
// than a lease, and checks that a removed member's near copies have run out.
func TestDeleteTagOutlastsLeaseOfRemovedMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions, func(_ int, cfg *peercache.Config) {
			cfg.Heartbeat = peercache.Heartbeat{Interval: 10 * time.Millisecond, Timeout: 100 * time.Millisecond}
		})
		key := clustertest.KeyOf(c.Cluster, 0, 1)
		require.NoError(t, c.caches[0].Set(t.Context(), key, "old", peercache.WithTags("ada")))
		c.warm(key, "old")
		start := time.Now()
		c.Network.Partition(c.Hosts(4), c.Hosts(0, 1, 2, 3))
		c.WaitAgreeAmong(c.Nodes[:4]...)
		c.deleteTag(0, "ada")
		require.Greater(t, time.Since(start), 500*time.Millisecond)
	})
}

// TestReturningMemberLearnsDeletions checks that a member that missed a DeleteTag
// does not serve its old entries, from the moment at which it is back.
func TestReturningMemberLearnsDeletions(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct{ leave, comeBack func(c *databaseCluster) }{
		"pause": {func(c *databaseCluster) { c.Pause(4) }, func(c *databaseCluster) { c.Resume(4) }},
		"partition": {
			func(c *databaseCluster) { c.Network.Partition(c.Hosts(4), c.Hosts(0, 1, 2, 3)) },
			func(c *databaseCluster) {
				c.Network.HealAll()
				c.WaitAgree()
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, tagOptions)
				c.setAll(append(taggedKeys, "bob/1")...)
				for _, key := range taggedKeys {
					c.warm(key, "old")
				}
				tc.leave(c)
				c.deleteTag(0, "ada")
				time.Sleep(10 * time.Second)
				tc.comeBack(c)
				c.requireGone(taggedKeys...)
				c.WaitAgree()
				c.requireGone(taggedKeys...)
				c.requireAll("bob/1", "old")
			})
		})
	}
}

// TestDeleteTagOnMinoritySide checks that a deletion spreads from the smaller side of
// a partition as well.
func TestDeleteTagOnMinoritySide(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.setAll(taggedKeys...)
		time.Sleep(time.Millisecond) // Across a partition, only the clocks order the deletion after the writes.
		c.Network.Partition(c.Hosts(4), c.Hosts(0, 1, 2, 3))
		c.deleteTag(4, "ada")
		time.Sleep(10 * time.Second)
		c.Network.HealAll()
		c.WaitAgree()
		c.requireGone(taggedKeys...)
	})
}

// TestAntiEntropySpreadsDeletion checks that a deletion that reached only one member,
// as after a crash of the caller, reaches all members.
func TestAntiEntropySpreadsDeletion(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		c.setAll(taggedKeys...)
		time.Sleep(5 * time.Second)
		n := clustertest.InternalsOf(c.Nodes[2])
		tag, err := protocol.TagOf(n.Namespace("things").Keyspace, "ada")
		require.NoError(t, err)
		n.Store.Tags.Merge([]protocol.TagRow{{Tag: tag, DeletedAt: n.Local.HLC.Next().Time}})
		time.Sleep(3 * time.Second)
		c.requireGone(taggedKeys...)
	})
}

// TestDeleteTagIsForwarded checks that a client's deletion reaches all members and the
// client's own near copies.
func TestDeleteTagIsForwarded(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{NearTTL: time.Hour})
		c.setAll(taggedKeys...)
		for _, key := range taggedKeys {
			clustertest.RequireAll(t, key, "old", client, client)
		}
		require.NotZero(t, client.Stats().NearHits)
		require.NoError(t, client.DeleteTag(t.Context(), "ada"))
		c.caches = append(c.caches, client)
		c.requireGone(taggedKeys...)
	})
}

// TestLateFirstRoundSparesLaterWrites checks that a request of a finished DeleteTag
// that arrives again, or too late, records no new timestamp.
func TestLateFirstRoundSparesLaterWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		n := clustertest.InternalsOf(c.Nodes[0])
		tag, err := protocol.TagOf(n.Namespace("things").Keyspace, "ada")
		require.NoError(t, err)
		q := protocol.DeleteTags{OpID: 1, Deletions: protocol.TagDeletions{Rows: []protocol.TagRow{{Tag: tag}}}}
		n.Writer.ServeDeleteTags(t.Context(), mux.Request{Body: q.Encode()})
		time.Sleep(time.Millisecond)
		c.setAll(taggedKeys...)
		n.Writer.ServeDeleteTags(t.Context(), mux.Request{Body: q.Encode()})
		q.OpID = 3
		q.Until = n.Local.HLC.Read() - 1
		n.Writer.ServeDeleteTags(t.Context(), mux.Request{Body: q.Encode()})
		for _, key := range taggedKeys {
			c.requireAll(key, "old")
		}
	})
}

// TestSnapshotKeepsDeletions restores a snapshot from after a DeleteTag, and then one
// from before it, into a new cluster.
func TestSnapshotKeepsDeletions(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, tagOptions)
		restored := newDatabaseCluster(t, tagOptions)
		c.setAll(append(taggedKeys, "bob/1", "eve/1")...)
		o := snapshot.Options{Scope: snapshot.Cluster, Caches: []string{"things"}}
		before, _ := clustertest.Snapshot(t, c.Nodes[0], o)
		// The other tags make the snapshot split the table, with "ada" in the last part.
		c.deleteTag(0, append(clustertest.NumberedKeys("other", protocol.MaxTagRows), "ada")...)
		after, info := clustertest.Snapshot(t, c.StartClient(), o)
		require.EqualValues(t, 2, info.Entries)

		clustertest.Restore(t, restored.Nodes[0], after, snapshot.RestoreOptions{})
		clustertest.Restore(t, restored.Nodes[0], before, snapshot.RestoreOptions{})
		restored.deleteTag(0, "eve")
		restored.requireGone(append(taggedKeys, "eve/1")...)
		restored.requireAll("bob/1", "old")
	})
}

// TestRefreshAcrossDeleteTag checks that Refresh replaces the old value on all
// members even if the tag of the new value is deleted during the load.
func TestRefreshAcrossDeleteTag(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{
			TagsFor: func(_, v string) []string { return []string{v} },
		})
		c.warm("k", "v1")
		c.db.set("k", "v2")
		c.db.setDelay(100 * time.Millisecond)
		var wg sync.WaitGroup
		wg.Go(func() {
			time.Sleep(50 * time.Millisecond)
			c.deleteTag(1, "v2")
		})
		_, err := c.caches[0].Refresh(t.Context(), "k")
		require.NoError(t, err)
		c.requireGone("k")
		wg.Wait()
	})
}

// TestClientDeleteTagWithSkewedMember checks that any member can run a client's
// DeleteTag, even if its clock is wrong.
func TestClientDeleteTagWithSkewedMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewStore(t, c.StartClient(), "things")
		for skewed := range c.Nodes {
			clustertest.SetClock(c, skewed, -10*time.Minute)
			time.Sleep(20 * time.Second)
			require.NoError(t, cache.DeleteTag(t.Context(), "ada"))
			clustertest.SetClock(c, skewed, 0)
			time.Sleep(5 * time.Second)
		}
	})
}
