package cache

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/collide"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// scanAll returns all keys of a cache by calling Scan with the given page
// limit. It requests each page from a different member.
func scanAll(t *testing.T, all []*peercache.Cache[string], limit int) (keys []string) {
	for cursor, i := uint64(0), 0; ; i++ {
		page, next, err := all[i%len(all)].Scan(t.Context(), cursor, limit)
		require.NoError(t, err)
		keys = append(keys, page...)
		cursor = next
		if next == 0 {
			return keys
		}
		require.Less(t, i, 10_000)
	}
}

// TestScanReturnsEachKeyOnce checks that Scan, Len, All and Keys see each live
// key exactly once, including empty, very long and colliding keys.
func TestScanReturnsEachKeyOnce(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		other, err := peercache.New(c.Nodes[1], "other", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, other.Set(ctx, "of another cache", "v"))
		require.Empty(t, scanAll(t, all, 10))
		values := map[string]string{"": "the empty key", strings.Repeat("k", 60_000): "a long one"}
		for i := range 3000 {
			values[fmt.Sprint("key-", i)] = fmt.Sprint(i)
		}
		for _, key := range collide.Keys(77, 300) {
			values[key] = "colliding"
		}
		require.NoError(t, all[0].SetMany(ctx, values))
		require.NoError(t, all[0].Set(ctx, "deleted", "v"))
		require.NoError(t, all[1].Delete(ctx, "deleted"))
		require.NoError(t, all[0].Set(ctx, "expired", "v", peercache.WithTTL(time.Second)))
		time.Sleep(2 * time.Second)
		want := slices.Sorted(maps.Keys(values))
		for _, limit := range []int{1, 10, 100, 5000, math.MaxInt} {
			require.Equal(t, want, slices.Sorted(slices.Values(scanAll(t, all, limit))), "limit %d", limit)
		}
		for _, cache := range all {
			count, err := cache.Len(ctx)
			require.NoError(t, err)
			require.Equal(t, len(values), count)
		}
		got := make(map[string]string)
		for key, e := range clustertest.Entries(t, all[2]) {
			require.NotContains(t, got, key)
			got[key] = e.Value
		}
		require.Equal(t, values, got)
		for range all[2].All(ctx, "") {
			break
		}
		require.Equal(t, want, clustertest.Keys(t, all[3]))
		for range all[3].Keys(ctx, "") {
			break
		}
	})
}

// TestScanWhileMembersChange checks that Scan returns each key exactly once
// while members die, restart and leave.
func TestScanWhileMembersChange(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		values := make(map[string]string)
		for i := range 2000 {
			values[fmt.Sprint("key-", i)] = fmt.Sprint(i)
		}
		require.NoError(t, all[0].SetMany(ctx, values))
		seen := make(map[string]int)
		for cursor, i := uint64(0), 0; ; i++ {
			switch i {
			case 5:
				c.Kill(3)
			case 10:
				c.Restart(3)
			case 15:
				go c.Nodes[2].Shutdown(ctx)
			}
			page, next, err := all[0].Scan(ctx, cursor, 50)
			require.NoError(t, err)
			for _, key := range page {
				seen[key]++
			}
			count, err := all[1].Len(ctx)
			require.NoError(t, err)
			require.Equal(t, len(values), count)
			cursor = next
			if next == 0 {
				break
			}
		}
		require.Len(t, seen, len(values))
		for key, times := range seen {
			require.Equal(t, 1, times, key)
		}
	})
}

// TestTouch checks that Touch and LookupAndTouch change a key's TTL on all nodes,
// and return ErrNotFound for a missing key.
func TestTouch(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{TTL: time.Minute})
		require.ErrorIs(t, all[0].Touch(ctx, "k", time.Second), peercache.ErrNotFound)
		require.NoError(t, all[0].Set(ctx, "k", "v"))
		require.NoError(t, all[1].Touch(ctx, "k", time.Hour))
		require.NoError(t, all[1].Set(ctx, "forever", "v"))
		require.NoError(t, all[2].Touch(ctx, "forever", 0))
		require.Error(t, all[2].Touch(ctx, "k", -1))
		gets := all[0].Stats().Gets
		v, ok, err := all[0].LookupAndTouch(ctx, "k", time.Hour)
		require.NoError(t, err)
		require.True(t, ok)
		require.Equal(t, "v", v)
		require.Equal(t, gets+1, all[0].Stats().Gets)
		_, ok, err = all[0].LookupAndTouch(ctx, "absent", time.Hour)
		require.NoError(t, err)
		require.False(t, ok)
		time.Sleep(59 * time.Minute)
		for _, cache := range all {
			e, ok, err := cache.LookupEntry(ctx, "k")
			require.NoError(t, err)
			require.True(t, ok)
			require.Equal(t, "v", e.Value)
			require.InDelta(t, time.Minute, time.Until(e.Expires), float64(time.Second))
		}
		time.Sleep(time.Hour)
		found, err := all[0].LookupMany(ctx, []string{"k", "forever", "k"})
		require.NoError(t, err)
		require.Equal(t, map[string]string{"forever": "v"}, found)
	})
}

// TestWriteVersions checks ReportVersion, IfVersion and DeleteVersion across
// members.
func TestWriteVersions(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range 20 {
			key := fmt.Sprint("k", i)
			var made, changed peercache.Version
			require.NoError(t, all[i%3].Set(ctx, key, "1", peercache.ReportVersion(&made)))
			entries, err := all[(i+1)%3].LookupEntries(ctx, []string{key, "none"})
			require.NoError(t, err)
			require.Len(t, entries, 1)
			require.Equal(t, made, entries[key].Version)
			_, err = all[i%3].Update(ctx, key, func(old string, _ bool) (string, error) { return old + "2", nil },
				peercache.ReportVersion(&changed))
			require.NoError(t, err)
			require.Positive(t, changed.Compare(made))
			var parsed peercache.Version
			text, err := made.MarshalText()
			require.NoError(t, err)
			require.NoError(t, parsed.UnmarshalText(text))
			require.Equal(t, made, parsed)
			before := made
			require.ErrorIs(
				t,
				all[i%3].Set(ctx, key, "3", peercache.IfVersion(made), peercache.ReportVersion(&made)),
				peercache.ErrConflict,
			)
			require.Equal(t, before, made)
			require.ErrorIs(t, all[i%3].DeleteVersion(ctx, key, made), peercache.ErrConflict)
			require.NoError(t, all[i%3].DeleteVersion(ctx, key, changed))
			_, ok, err := all[(i+2)%3].Lookup(ctx, key)
			require.NoError(t, err)
			require.False(t, ok)
			require.ErrorIs(t, all[i%3].DeleteVersion(ctx, key, changed), peercache.ErrConflict)
		}
		clustertest.RequireOwnersAgree(t, c)
	})
}
