package near

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// The tests in this file describe near copies as a user of the cache sees them.

// Every kind of read leaves a near copy on every member.
func TestReadsBecomeLocal(t *testing.T) {
	long.Medium(t)
	type cache = *peercache.Cache[string]
	get := func(ctx context.Context, c cache, key string) error {
		_, err := c.Get(ctx, key)
		return err
	}
	getMany := func(ctx context.Context, c cache, key string) error {
		_, err := c.GetMany(ctx, []string{"a", key, "b", "c"})
		return err
	}
	// With ReadReplicas, other keys of the batch could compete for admission.
	getOne := func(ctx context.Context, c cache, key string) error {
		_, err := c.GetMany(ctx, []string{key})
		return err
	}
	lookup := func(ctx context.Context, c cache, key string) error {
		_, _, err := c.Lookup(ctx, key)
		return err
	}
	for name, tc := range map[string]struct {
		read  func(context.Context, cache, string) error
		opts  options
		value string
	}{
		"Get":                       {read: get, value: "small"},
		"GetMany":                   {read: getMany, value: "small"},
		"Lookup":                    {read: lookup, value: "small"},
		"large value":               {read: get, value: clustertest.LargeValue(400<<10, 1)},
		"Get with ReadReplicas":     {read: get, value: "small", opts: options{ReadReplicas: true}},
		"GetMany with ReadReplicas": {read: getOne, value: "small", opts: options{ReadReplicas: true}},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, tc.opts)
				f.set(grantor, f.key, tc.value)
				for i, c := range f.caches {
					for range 100 {
						require.NoError(t, tc.read(t.Context(), c, f.key))
					}
					require.Equal(t, peercache.SourceNear, f.read(i, f.key, tc.value), "node %d", i)
				}
			})
		})
	}
}

// The read that loads a key gets a lease on the loaded value.
func TestLoadLeavesCopy(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{Load: clustertest.EchoKey})
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key, f.sibling))
		f.hold("value of "+f.key, f.key)
		_, err := f.caches[holder].GetMany(t.Context(), []string{f.sibling})
		require.NoError(t, err)
		require.Equal(t, peercache.SourceNear, f.read(holder, f.sibling, "value of "+f.sibling))
	})
}

// A primary that has not opened the cache delegates the load to the reader, and
// still grants leases and invalidates copies.
func TestPrimaryWithoutCache(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		f := &fixture{Cluster: c, t: t, caches: make([]*peercache.Cache[string], 4)}
		f.key = clustertest.KeyOf(c, grantor, replica)
		for _, i := range []int{holder, bystander} {
			f.caches[i] = clustertest.NewCache(t, c.Nodes[i], options{Load: clustertest.EchoKey})
		}
		f.hold("value of "+f.key, f.key)
		require.EqualValues(t, 1, f.caches[holder].Stats().Loads)
		f.delay(grantor, holder, lag)
		f.set(bystander, f.key, "new")
		f.read(holder, f.key, "new")
	})
}

// Once a write has returned, no member serves the older value, even if the
// invalidation is slow. It does not matter where the write is made.
func TestWritesAreSeenAtOnce(t *testing.T) {
	type cache = *peercache.Cache[string]
	writes := map[string]struct {
		write func(ctx context.Context, c cache, key string) error
		want  string // "" if the key has no value afterwards
	}{
		"Set":    {func(ctx context.Context, c cache, key string) error { return c.Set(ctx, key, "new") }, "new"},
		"Delete": {func(ctx context.Context, c cache, key string) error { return c.Delete(ctx, key) }, ""},
		"Clear":  {func(ctx context.Context, c cache, _ string) error { return c.Clear(ctx) }, ""},
		"SetMany": {func(ctx context.Context, c cache, key string) error {
			return c.SetMany(ctx, map[string]string{"a": "a", key: "new", "b": "b"})
		}, "new"},
		"Update": {func(ctx context.Context, c cache, key string) error {
			return clustertest.Err(c.Update(ctx, key, func(string, bool) (string, error) { return "new", nil }))
		}, "new"},
		"Touch": {func(ctx context.Context, c cache, key string) error {
			defer time.Sleep(20 * time.Millisecond)
			return c.Touch(ctx, key, 10*time.Millisecond)
		}, ""},
	}
	for name, tc := range writes {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{})
				client := clustertest.NewCache(t, f.StartClient(), options{})
				for i, writer := range append(f.caches[:4:4], client) {
					f.delay(grantor, holder, 0)
					time.Sleep(lag) // Let the delayed replies arrive.
					f.set(grantor, f.key, "old")
					f.hold("old", f.key)
					clustertest.RequireAll(t, f.key, "old", f.caches...)
					f.delay(grantor, holder, lag/2)
					require.NoError(t, tc.write(t.Context(), writer, f.key))
					// The holder reads twice, because leases that get no hit are soon given up.
					for _, reader := range []int{holder, holder, bystander, replica, grantor} {
						v, _, err := f.caches[reader].Lookup(t.Context(), f.key)
						require.NoError(t, err)
						require.Equal(t, tc.want, v, "writer %d, reader %d", i, reader)
					}
				}
			})
		})
	}
}

// A write invalidates only the copies of its own key.
func TestWriteKeepsOtherCopies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key, f.sibling)
		f.set(grantor, f.key, "new")
		require.Equal(t, peercache.SourceNear, f.read(holder, f.sibling, "old"))
		require.EqualValues(t, 1, f.caches[holder].Stats().NearInvalidations)
		require.Zero(t, f.caches[bystander].Stats().NearInvalidations)
		f.set(grantor, f.sibling, "new")
		f.read(holder, f.sibling, "new")
	})
}

// A restored value invalidates the copies of an older value. Restore waits
// neither for the holders nor for the replicas.
func TestRestoreInvalidatesCopies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		source := peercachetest.NewCluster(t, 1).Nodes[0]
		require.NoError(t, clustertest.NewCache(t, source, options{}).Set(t.Context(), f.key, "new"))
		var file bytes.Buffer
		_, err := source.Snapshot(t.Context(), &file, snapshot.Options{})
		require.NoError(t, err)
		f.hold("old", f.key)
		_, err = f.Nodes[grantor].Restore(t.Context(), &file, snapshot.RestoreOptions{})
		require.NoError(t, err)
		time.Sleep(time.Millisecond)
		f.read(holder, f.key, "new")
	})
}

// poll reads f.key on the holder every 50 ms for the given duration, and
// returns the number of reads that were not served from the near cache.
func (f *fixture) poll(d time.Duration) (remote int) {
	f.t.Helper()
	for start := time.Now(); time.Since(start) < d; time.Sleep(50 * time.Millisecond) {
		if f.read(holder, f.key, "old") != peercache.SourceNear {
			remote++
		}
	}
	return remote
}

func TestCopyExpiresWithItsValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{TTL: 2 * time.Second})
		require.Equal(t, 1, f.poll(1950*time.Millisecond))
		time.Sleep(52 * time.Millisecond) // expiry times are rounded up
		_, err := f.caches[holder].Get(t.Context(), f.key)
		require.ErrorIs(t, err, peercache.ErrNotFound)
	})
}

// Reads of a near copy keep its value from expiring on the owners.
func TestCopyExtendsIdleTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{IdleTTL: 4 * time.Second})
		require.Less(t, f.poll(20*time.Second), 400/8)
		f.read(grantor, f.key, "old")
		time.Sleep(6 * time.Second)
		_, err := f.caches[holder].Get(t.Context(), f.key)
		require.ErrorIs(t, err, peercache.ErrNotFound)
	})
}

// A copy lives for five minutes, and its grantor remembers it for that long.
func TestCopyLifetime(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		keys := f.newKeys(3)
		f.hold("old", f.key, f.sibling)
		time.Sleep(5*time.Minute - time.Second)
		f.hold("old", keys[2]) // The grant renews the lease.
		f.set(grantor, f.sibling, "new")
		f.read(holder, f.sibling, "new")
		require.Zero(t, f.poll(900*time.Millisecond))
		require.Equal(t, 1, f.poll(time.Second))
	})
}

// Reads keep a lease alive, an idle holder sends no renewals, and one round
// trip revives all copies.
func TestRenewals(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		keys := f.newKeys(20)
		f.hold("old", keys...)
		require.Zero(t, f.poll(3*time.Second))
		renewals := f.caches[holder].Stats().LeaseRenewals
		require.InDelta(t, 12, renewals, 2, "a lease is renewed when half of it is left")

		time.Sleep(20 * time.Second)
		require.Equal(t, renewals, f.caches[holder].Stats().LeaseRenewals)
		require.Equal(t, peercache.SourcePeer, f.read(holder, f.key, "old"))
		for _, key := range keys {
			require.Equal(t, peercache.SourceNear, f.read(holder, key, "old"))
		}
	})
}

// A frozen holder delays only the first write. When it resumes, it notices that
// its lease has run out, although the pause was too short to be detected.
func TestFrozenHolderDelaysWritesOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key, f.sibling)
		f.Pause(holder)
		f.isolate(holder)
		require.Equal(t, 525*time.Millisecond, f.set(bystander, f.key, "new"))
		require.Zero(t, f.set(bystander, f.key, "newer"))
		require.Zero(t, f.set(bystander, f.sibling, "new"))
		require.EqualValues(t, 1, f.caches[grantor].Stats().LeaseWaits)
		f.Resume(holder)
		f.requireNotStale()
	})
}

// After a timeout, a holder gets short leases for five seconds.
func TestTimeoutShortensLeases(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, patient)
		for _, wait := range []time.Duration{lease.Wait, lease.ShortWait, lease.Wait} {
			f.hold("old", f.key)
			f.Pause(holder)
			require.Equal(t, wait, f.set(grantor, f.key, "old"))
			f.Resume(holder)
			time.Sleep(3 * time.Second)
		}
	})
}

// requirePartial checks that err is a PartialWriteError that names the holder.
func (f *fixture) requirePartial(err error) {
	f.t.Helper()
	var partial *peercache.PartialWriteError
	require.ErrorAs(f.t, err, &partial)
	require.Len(f.t, partial.Missing, 1)
	require.Equal(f.t, f.incarnation(holder), partial.Missing[0].Incarnation)
}

// If the deadline of a write passes while it waits for a holder, the error
// names the holder and the invalidation continues.
func TestDeadlineDuringSet(t *testing.T) {
	for _, writer := range []int{grantor, bystander} {
		t.Run(fmt.Sprint("writer ", writer), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{})
				f.hold("old", f.key)
				f.delay(grantor, holder, lag)
				f.requirePartial(f.caches[writer].Set(f.within(lag/2), f.key, "new"))
				time.Sleep(lag)
				f.read(holder, f.key, "new")
			})
		})
	}
}

func TestDeadlineDuringClear(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, unreplicated)
		f.hold("old", f.key)
		f.delay(grantor, holder, lag)
		f.requirePartial(f.caches[bystander].Clear(f.within(lag / 2)))
	})
}

// Writes do not wait for a member whose process has exited.
func TestExitedMemberCausesNoWait(t *testing.T) {
	long.Medium(t)
	for name, exit := range map[string]func(*fixture){
		"holder is killed":  func(f *fixture) { f.Kill(holder) },
		"holder restarts":   func(f *fixture) { f.Restart(holder) },
		"holder leaves":     func(f *fixture) { f.Shutdown(holder) },
		"grantor is killed": func(f *fixture) { f.Kill(grantor) },
		"grantor leaves":    func(f *fixture) { f.Shutdown(grantor) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{})
				f.hold("old", f.key)
				exit(f)
				require.Less(t, f.set(bystander, f.key, "new"), lease.Duration/4)
				if strings.HasPrefix(name, "grantor") {
					f.read(holder, f.key, "new")
				}
			})
		})
	}
}

// A reader without a lease receives no invalidations, so writes never wait for
// it.
func TestReadsWithoutLeases(t *testing.T) {
	long.Medium(t)
	check := func(f *fixture, reader *peercache.Cache[string], want peercache.Source) {
		var source peercache.Source
		for range 100 {
			_, source, _ = reader.GetWithSource(f.t.Context(), f.key)
		}
		require.Equal(f.t, want, source)
		f.set(grantor, f.key, "new")
		require.Zero(f.t, reader.Stats().NearInvalidations)
	}
	for name, test := range map[string]func(*testing.T){
		"DisableNearLeases": func(t *testing.T) {
			f := newFixture(t, options{DisableNearLeases: true})
			check(f, f.caches[holder], peercache.SourcePeer)
		},
		"NearTTL": func(t *testing.T) {
			f := newFixture(t, options{NearTTL: time.Second})
			check(f, f.caches[holder], peercache.SourceNear)
		},
		"client": func(t *testing.T) {
			f := newFixture(t, options{})
			check(f, clustertest.NewCache(t, f.StartClient(), options{}), peercache.SourcePeer)
		},
		"linearizable": func(t *testing.T) {
			f := newFixture(t, options{Consistency: peercache.Linearizable}, clustertest.WithConsensus)
			check(f, f.caches[holder], peercache.SourcePeer)
		},
	} {
		t.Run(name, func(t *testing.T) { clustertest.Bubble(t, test) })
	}
}

// A key whose copies are dropped before they are read stops getting leases, and gets
// them again once the writes stop.
func TestWriteHeavyKeyGetsFewLeases(t *testing.T) {
	for name, tc := range map[string]struct {
		opts          options
		writesPerRead int
	}{
		"invalidations": {options{IdleTTL: time.Hour}, 1},
		"updates":       {options{}, 5},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, tc.opts)
				const rounds = 200
				for range rounds {
					f.read(holder, f.key, "old")
					for range tc.writesPerRead {
						f.set(grantor, f.key, "old")
					}
				}
				require.Less(t, f.caches[holder].Stats().NearInvalidations, int64(rounds*tc.writesPerRead/5))
				require.Less(t, f.poll(2*time.Second), 20)
			})
		})
	}
}

// flood writes 100 KiB to keys of the grantor. The grantor reads each key once,
// so that these keys displace keys that were read long ago.
func (f *fixture) flood(keys []string) {
	for _, key := range keys {
		f.set(grantor, key, strings.Repeat(".", 100<<10/len(keys)))
		_, _, _ = f.caches[grantor].Lookup(f.t.Context(), key)
	}
}

// The owners evict a key that is not read, but keep a key that is read only
// from a near copy.
func TestNearReadsPreventEviction(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{MaxBytes: 1 << 20})
		const rounds, perRound = 40, 25
		keys := clustertest.KeysOf(f.Cluster, 2+rounds*perRound, grantor, replica)[2:]
		f.hold("old", f.key)
		for round := range rounds {
			require.Zero(t, f.poll(time.Second))
			f.flood(keys[round*perRound:][:perRound])
		}
		for _, owner := range []int{grantor, replica} {
			require.NotEmpty(t, f.internals(owner).Describe("things", f.key))
			require.Empty(t, f.internals(owner).Describe("things", f.sibling))
		}
	})
}

// When the primary evicts a value, the copies of the value go with it.
func TestEvictionInvalidatesCopies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{MaxBytes: 256 << 10}, unreplicated)
		f.hold("old", f.key)
		for _, key := range clustertest.KeysOf(f.Cluster, 1000, grantor)[2:] {
			f.set(grantor, key, strings.Repeat(".", 4<<10))
			for range 3 {
				_, _, _ = f.caches[grantor].Lookup(t.Context(), key)
			}
		}
		require.Empty(t, f.internals(grantor).Describe("things", f.key))
		time.Sleep(time.Millisecond)
		f.requireNotStale()
	})
}

// The directory takes at most a sixteenth of MaxBytes. It makes room by
// invalidating its oldest rows, so no copy is forgotten.
func TestFullDirectory(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const maxBytes = 256 << 10
		f := newFixture(t, options{}, func(i int, c *peercache.Config) {
			if i == grantor {
				c.MaxBytes = maxBytes
			}
		})
		keys := f.newKeys(400)
		for _, key := range keys {
			f.read(holder, key, "old")
		}
		time.Sleep(time.Millisecond)
		require.Zero(t, f.caches[grantor].Stats().Evictions)
		require.LessOrEqual(t, f.Nodes[grantor].Stats().Bytes, int64(maxBytes))
		copies := f.caches[holder].Stats().NearEntries
		for _, key := range keys {
			f.set(grantor, key, "new")
			f.read(holder, key, "new")
		}
		require.Positive(t, copies)
		require.LessOrEqual(t, copies, int64(maxBytes/16/128), "a row takes at least 128 bytes")
	})
}

// A member with little traffic also benefits, although it reads most keys less
// than once per lease.
func TestSlowServiceReadsLocally(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const keys, perSecond = 2000, 200
		c := peercachetest.NewCluster(t, 7)
		cache := clustertest.NewCaches(t, c, options{Load: clustertest.EchoKey, TTL: 5 * time.Minute})[0]
		zipf := rand.NewZipf(rand.New(rand.NewPCG(1, 2)), 1.01, 1, keys-1)
		localShare := func(seconds int) float64 {
			local := 0
			for range seconds * perSecond {
				_, source, err := cache.GetWithSource(t.Context(), fmt.Sprint("key-", zipf.Uint64()))
				require.NoError(t, err)
				if source == peercache.SourceNear || source == peercache.SourceStore {
					local++
				}
				time.Sleep(time.Second / perSecond)
			}
			return float64(local) / float64(seconds*perSecond)
		}
		t.Logf("local share in the first minute: %.1f%%", 100*localShare(60))
		share := localShare(30)
		t.Logf("local share once warm: %.1f%%", 100*share)
		require.GreaterOrEqual(t, share, 0.9)
	})
}
