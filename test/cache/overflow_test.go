package cache

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// An overfullCluster is a cluster that was given more data than it can hold, so
// that the owners of a shard have evicted different keys.
type overfullCluster struct {
	caches  []*peercache.Cache[string]
	written []string

	mu     sync.Mutex
	events map[string][]string // event names, by key
}

func newOverfullCluster(t *testing.T, members, copies int) *overfullCluster {
	o := &overfullCluster{events: make(map[string][]string)}
	record := func(name string) func(peercache.KeyEvent) {
		return func(e peercache.KeyEvent) {
			o.mu.Lock()
			defer o.mu.Unlock()
			o.events[e.Key] = append(o.events[e.Key], name)
		}
	}
	c := peercachetest.NewCluster(t, members, func(_ int, cfg *peercache.Config) {
		cfg.MaxBytes = 2 << 20
		cfg.ReplicationFactor = copies
		cfg.Events = &peercache.Events{Key: peercache.KeyEvents{
			Evicted: record("evicted"), Deleted: record("deleted"), Expired: record("expired"),
		}}
	})
	o.caches = clustertest.NewCaches(t, c, peercache.Options[string]{TTL: time.Minute})
	for i := range 4000 {
		key := fmt.Sprint(i)
		cache := o.caches[i%members]
		require.NoError(t, cache.Set(t.Context(), key, strings.Repeat("v", 1000)))
		o.written = append(o.written, key)
		if i%5 == 0 { // Put every fifth key in the near cache.
			for range 10 {
				_, _, err := cache.Lookup(t.Context(), key)
				require.NoError(t, err)
			}
			time.Sleep(time.Millisecond)
		}
	}
	time.Sleep(2 * time.Second)
	return o
}

// readable returns the sorted keys that at least one member can read.
func (o *overfullCluster) readable(t *testing.T) (keys []string) {
	found := make(map[string]string)
	for _, cache := range o.caches {
		values, err := cache.LookupMany(t.Context(), o.written)
		require.NoError(t, err)
		maps.Copy(found, values)
	}
	return slices.Sorted(maps.Keys(found))
}

// TestListingAndEventsAfterEvictions checks that Keys, All, Scan and Len list
// exactly the readable keys when owners have evicted different entries, and
// that Evicted is reported only for keys that are gone from all owners.
func TestListingAndEventsAfterEvictions(t *testing.T) {
	long.Medium(t)
	for _, size := range []struct{ members, copies int }{{2, 2}, {4, 3}} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				o := newOverfullCluster(t, size.members, size.copies)
				listed := clustertest.Keys(t, o.caches[0])
				require.Less(t, len(listed), len(o.written))
				require.Equal(t, o.readable(t), listed)
				require.Equal(t, listed, slices.Sorted(maps.Keys(maps.Collect(clustertest.Entries(t, o.caches[1])))))
				require.Equal(t, listed, slices.Sorted(slices.Values(scanAll(t, o.caches, 100))))
				count, err := o.caches[1].Len(ctx)
				require.NoError(t, err)
				require.Equal(t, len(listed), count)

				o.mu.Lock()
				for _, key := range o.written {
					if _, isListed := slices.BinarySearch(listed, key); isListed {
						require.Empty(t, o.events[key], key)
					} else {
						require.Equal(t, []string{"evicted"}, o.events[key], key)
					}
				}
				o.mu.Unlock()

				// Each remaining key must produce exactly one event, whether it
				// is deleted or expires.
				require.NoError(t, o.caches[0].Delete(ctx, listed[:len(listed)/2]...))
				require.Subset(t, listed[len(listed)/2:], o.readable(t))
				time.Sleep(2 * time.Minute)
				o.mu.Lock()
				defer o.mu.Unlock()
				for _, key := range o.written {
					require.Len(t, o.events[key], 1, key)
				}
			})
		})
	}
}
