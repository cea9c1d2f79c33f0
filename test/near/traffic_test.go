package near

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/snapshot"
)

// The tests in this file cover absent keys, concurrent misses and slow holders.

// finds reports whether a Lookup of f.key on node i finds a value.
func (f *fixture) finds(i int) bool {
	_, found, err := f.caches[i].Lookup(f.t.Context(), f.key)
	require.NoError(f.t, err)
	return found
}

// holdAbsence deletes f.key, and checks that the holder keeps its absence.
func (f *fixture) holdAbsence() {
	require.NoError(f.t, f.caches[grantor].Delete(f.t.Context(), f.key))
	require.False(f.t, f.finds(holder))
	requests := f.caches[holder].Stats().PeerGets
	require.False(f.t, f.finds(holder))
	require.Equal(f.t, requests, f.caches[holder].Stats().PeerGets)
}

func TestAbsencesBecomeLocal(t *testing.T) {
	long.Medium(t)
	notFound := func(context.Context, string) (string, error) { return "", peercache.ErrNotFound }
	for name, tc := range map[string]struct {
		opts      options
		batch     bool
		maxMisses int64
	}{
		"no entry":           {maxMisses: 20},
		"no entry, batch":    {batch: true, maxMisses: 20},
		"cached miss":        {opts: options{Load: notFound, NegativeTTL: time.Minute}, maxMisses: 1},
		"cached miss, batch": {opts: options{Load: notFound, NegativeTTL: time.Minute}, batch: true, maxMisses: 1},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, tc.opts)
				require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
				for _, c := range slices.Backward(f.caches) {
					for range 20 {
						if !tc.batch {
							require.ErrorIs(t, clustertest.Err(c.Get(t.Context(), f.key)), peercache.ErrNotFound)
							continue
						}
						found, err := c.GetMany(t.Context(), []string{f.key})
						require.NoError(t, err)
						require.Empty(t, found)
					}
					require.LessOrEqual(t, c.Stats().PeerGets, int64(1))
					require.EqualValues(t, 20, c.Stats().Gets)
					require.InDelta(t, tc.maxMisses, c.Stats().Misses, 1)
				}
				f.delay(grantor, holder, lag)
				f.set(bystander, f.key, "new")
				clustertest.RequireAll(t, f.key, "new", f.caches...)
			})
		})
	}
}

// An absence does not stop a load, and ends before the loaded value is returned.
func TestLoadEndsAbsence(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{Load: clustertest.EchoKey}, unreplicated)
		f.holdAbsence()
		f.read(holder, f.key, "value of "+f.key)
		f.holdAbsence()
		f.delay(grantor, holder, 20*time.Millisecond)
		f.read(bystander, f.key, "value of "+f.key)
		require.True(t, f.finds(holder))
		f.holdAbsence()
		f.Vanish(holder)
		require.NoError(t, clustertest.Err(f.caches[bystander].Get(f.within(100*time.Millisecond), f.key)))
	})
}

func TestRestoreEndsAbsence(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		source := newFixture(t, options{})
		f := newFixture(t, options{})
		f.key = clustertest.KeysOf(f.Cluster, 9, grantor, replica)[8]
		source.set(grantor, f.key, "restored")
		file, _ := clustertest.Snapshot(t, source.Nodes[0], snapshot.Options{})
		require.False(t, f.finds(holder))
		f.delay(grantor, holder, lag)
		clustertest.Restore(t, f.Nodes[bystander], file, snapshot.RestoreOptions{})
		require.True(t, f.finds(holder))
	})
}

func TestWriteThatIsNotStoredEndsAbsence(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.key = clustertest.KeysOf(f.Cluster, 9, grantor, replica)[8]
		require.False(t, f.finds(holder))
		primary := f.internals(grantor)
		primary.Store.Supersede(primary.Namespace(f.caches[0].Name()), f.key, version.OfWrite(version.Version{Time: 1}))
		time.Sleep(time.Millisecond)
		require.EqualValues(t, 1, f.caches[holder].Stats().NearInvalidations)
	})
}

// A write between the primary's miss and the registration of the holder prevents the lease.
func TestAbsenceIsVerified(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		primary := f.internals(grantor)
		ns := primary.Namespace(f.caches[0].Name())
		require.Zero(t, primary.NearLeases.Grant(f.incarnation(holder), ns, f.key, version.Order{}))
	})
}

func TestScanOfAbsentKeys(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, func(_ int, c *peercache.Config) { c.MaxBytes = 1 << 20 })
		f.hold("old", f.key)
		batch := slices.Collect(maps.Keys(clustertest.PrefixedValues("batch", 3000)))
		require.NoError(t, clustertest.Err(f.caches[holder].GetMany(t.Context(), batch)))
		for i := range 3000 {
			_, err := f.caches[holder].Get(t.Context(), fmt.Sprint("scan", i))
			require.ErrorIs(t, err, peercache.ErrNotFound)
		}
		require.Less(t, f.caches[holder].Stats().NearEntries, int64(40))
		require.Equal(t, peercache.SourceNear, f.read(holder, f.key, "old"))
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		require.False(t, f.finds(holder))
		f.holdAbsence() // A key that is read again still gets a lease.
	})
}

// A slowCodec counts its decodings, each of which takes a millisecond.
type slowCodec struct{ decodes atomic.Int64 }

func (*slowCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }

func (c *slowCodec) Decode(data []byte) (string, error) {
	c.decodes.Add(1)
	time.Sleep(time.Millisecond)
	return string(data), nil
}

func TestCallersShareMiss(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		codec := new(slowCodec)
		value := clustertest.LargeValue(10<<10, 1)
		f := newFixture(t, options{Codec: codec})
		f.Network.DelayAll(time.Millisecond)
		f.set(grantor, f.key, value)
		for _, c := range f.caches {
			codec.decodes.Store(0)
			clustertest.GetAll(t, 64, f.key, value, c)
			require.EqualValues(t, 1, codec.decodes.Load())
			require.LessOrEqual(t, c.Stats().PeerGets, int64(1))
			require.EqualValues(t, 64, c.Stats().Gets)
		}
	})
}

// A caller that waits for an earlier request must not receive its outdated result.
func TestSharedMissIsNotStale(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{Codec: new(slowCodec)})
		f.hold("old", f.sibling) // Connect, so that the first read takes the fast path.
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, clustertest.Err(f.caches[holder].Get(t.Context(), f.key))) })
		time.Sleep(time.Microsecond)
		f.set(grantor, f.key, "new")
		f.read(holder, f.key, "new")
	})
}

// A replica stores the loaded value before it decodes it, and the key is deleted in between.
func TestSharedMissIsNotStaleOnAReplica(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var source clustertest.Source
		source.Set("old")
		f := newFixture(t, options{Codec: new(slowCodec), Load: source.Load})
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key, f.sibling))
		f.read(replica, f.sibling, "old") // Connect, so that the first read takes the fast path.
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, clustertest.Err(f.caches[replica].Get(t.Context(), f.key))) })
		time.Sleep(time.Microsecond)
		source.Set("new")
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		f.read(replica, f.key, "new")
	})
}

func TestReplicaFetchesLoadedKeyOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{Load: clustertest.EchoKey})
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		for range 10 {
			f.read(replica, f.key, "value of "+f.key)
		}
		require.EqualValues(t, 1, f.caches[replica].Stats().PeerGets)
	})
}

func TestOnlyStallingHolderIsSlow(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(context.Context, *fixture){
		"throttled": func(ctx context.Context, f *fixture) {
			for ctx.Err() == nil {
				f.Pause(holder)
				time.Sleep(80 * time.Millisecond)
				f.Resume(holder)
				time.Sleep(20 * time.Millisecond)
			}
		},
		"distant":    func(_ context.Context, f *fixture) { f.delay(grantor, holder, 60*time.Millisecond) },
		"all slow":   func(_ context.Context, f *fixture) { f.Network.DelayAll(20 * time.Millisecond) },
		"all jitter": func(_ context.Context, f *fixture) { f.Network.JitterAll(40*time.Millisecond, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{}, unreplicated)
				f.Network.DelayAll(time.Millisecond)
				ctx, cancel := context.WithCancel(t.Context())
				var wg sync.WaitGroup
				defer wg.Wait()
				defer cancel()
				wg.Go(func() { fault(ctx, f) })
				for _, c := range f.caches {
					wg.Go(func() {
						for ; ctx.Err() == nil; time.Sleep(3 * time.Millisecond) {
							_, _ = c.Get(ctx, f.key)
						}
					})
				}
				var times []time.Duration
				for i := range 40 {
					time.Sleep(137 * time.Millisecond)
					times = append(times, f.set(grantor, f.key, fmt.Sprint(i)))
				}
				problems := fmt.Sprint(f.Nodes[grantor].Report(ctx, report.Options{}).Problems)
				if name != "throttled" {
					require.NotContains(t, problems, "short near-copy leases")
					return
				}
				require.Contains(t, problems,
					f.Nodes[holder].Self().Name+" has recently been given short near-copy leases")
				require.LessOrEqual(t, slices.Max(times[20:]), lease.ShortWait)
				require.LessOrEqual(t, f.grant(grantor, f.incarnation(holder)).Duration, lease.ShortDuration)
			})
		})
	}
}

func TestDeleteTagEndsAbsence(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{NegativeTTL: time.Hour})
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		for _, want := range []error{peercache.ErrNotFound, nil} {
			load := func(context.Context) (string, error) { return "v", want }
			for _, c := range slices.Repeat(f.caches[holder:], 3) {
				_, err := c.GetOrLoad(t.Context(), f.key, load, peercache.WithTags("t"))
				require.ErrorIs(t, err, want)
			}
			require.NoError(t, f.caches[holder].DeleteTag(t.Context(), "t"))
		}
	})
}
