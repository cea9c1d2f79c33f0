package node

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/snapfile"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

func TestRestoreKeepsNewerWrites(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		a := clustertest.NewStores(t, c, "a")
		b := clustertest.NewStores(t, c, "b")
		set := func(keys ...string) {
			for _, key := range keys {
				require.NoError(t, a[0].Set(t.Context(), key, "old"))
			}
		}
		set("same", "overwritten", "deleted")
		require.NoError(t, b[0].Set(t.Context(), "cleared", "old"))
		file, info := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		require.EqualValues(t, 4, info.Entries)

		require.NoError(t, a[1].Set(t.Context(), "overwritten", "new"))
		require.NoError(t, a[1].Delete(t.Context(), "deleted"))
		require.NoError(t, b[1].Clear(t.Context()))
		want := map[string]int64{snapshot.DroppedHeld: 1, snapshot.DroppedNewer: 2, snapshot.DroppedCleared: 1}
		for range 2 {
			got := clustertest.Restore(t, c.Nodes[2], file, snapshot.RestoreOptions{})
			require.Zero(t, got.Entries)
			require.Equal(t, want, got.Dropped)
			time.Sleep(2 * time.Second)
			clustertest.RequireHeld(t, a, "same", "old")
			clustertest.RequireHeld(t, a, "overwritten", "new")
			clustertest.RequireHeld(t, a, "deleted", "")
			clustertest.RequireHeld(t, b, "cleared", "")

			// Let the tombstone expire. The next scan of its shard, which the
			// snapshots below trigger, replaces it with a GC watermark.
			time.Sleep(6 * time.Minute)
			for _, n := range c.Nodes {
				clustertest.Snapshot(t, n, snapshot.Options{})
			}
			want[snapshot.DroppedNewer] = 1
			want[snapshot.DroppedForgotten] = 1
		}
	})
}

// TestRestoreOlderSnapshotAfterNewer checks that restoring an older snapshot
// does not resurrect keys that were deleted before a newer, already restored
// snapshot was taken.
func TestRestoreOlderSnapshotAfterNewer(t *testing.T) {
	long.Test(t)
	// Tombstones have expired after 6 minutes.
	for _, delay := range []time.Duration{0, 6 * time.Minute} {
		t.Run(delay.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				a := clustertest.NewStores(t, c, "a")
				for i := range 200 {
					require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), "old"))
				}
				older, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
				for i := range 100 {
					require.NoError(t, a[0].Delete(t.Context(), fmt.Sprint(i)))
				}
				time.Sleep(delay)
				newer, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)

				d := peercachetest.NewCluster(t, 3)
				b := clustertest.NewStores(t, d, "a")
				require.EqualValues(
					t,
					100,
					clustertest.Restore(t, d.Nodes[0], newer, snapshot.RestoreOptions{}).Entries,
				)
				got := clustertest.Restore(t, d.Nodes[1], older, snapshot.RestoreOptions{})
				require.Zero(t, got.Entries, got)
				time.Sleep(2 * time.Second)
				for i := range 200 {
					want := ""
					if i >= 100 {
						want = "old"
					}
					clustertest.RequireHeld(t, b, fmt.Sprint(i), want)
				}
			})
		})
	}
}

// TestRestoreAdvancesClock checks that writes made right after a restore get
// higher versions than every entry in the snapshot.
func TestRestoreAdvancesClock(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		d := peercachetest.NewCluster(t, 2)
		clustertest.SetClock(c, 0, 400*time.Millisecond)
		a := clustertest.NewStores(t, c, "a")
		for i := range 50 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), "old"))
		}
		last, _, err := a[0].LookupEntry(t.Context(), "49")
		require.NoError(t, err)
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		b := clustertest.NewStores(t, d, "a")
		clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{})
		for i := range 100 {
			require.NoError(t, b[0].Set(t.Context(), fmt.Sprint(i), "new"))
			after, _, err := b[1].LookupEntry(t.Context(), fmt.Sprint(i))
			require.NoError(t, err)
			require.Positive(t, after.Version.Compare(last.Version), i)
			require.Equal(t, "new", after.Value)
		}
	})
}

func TestRestoreRejectsSnapshotFromFuture(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		require.NoError(t, clustertest.NewStores(t, c, "a")[0].Set(t.Context(), "k", "v"))
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		clustertest.SetClock(c, 0, -time.Hour)
		_, err := c.Nodes[0].Restore(t.Context(), bytes.NewReader(file), snapshot.RestoreOptions{})
		require.ErrorContains(t, err, "snapshot is dated 1h0m0s in the future")
	})
}

// TestRestoreRejectsFutureVersions checks that a snapshot is rejected if its
// versions came from a clock that was far ahead. New writes could not overwrite
// such entries.
func TestRestoreRejectsFutureVersions(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		clustertest.SetClock(c, 0, 10*time.Minute)
		require.NoError(t, clustertest.NewStores(t, c, "a")[0].Set(t.Context(), "k", "v"))
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		r, err := snapfile.NewReader(bytes.NewReader(file))
		require.NoError(t, err)
		r.Header.Time = time.Now()
		r.Header.Clock = 0
		var later bytes.Buffer
		w, err := snapfile.NewWriter(&later, r.Header, "")
		require.NoError(t, err)
		for s, err := r.Next(); err == nil; s, err = r.Next() {
			require.NoError(t, w.WriteShard(s))
		}
		require.NoError(t, w.Close())
		d := peercachetest.NewCluster(t, 1)
		_, err = d.Nodes[0].Restore(t.Context(), &later, snapshot.RestoreOptions{})
		require.ErrorContains(t, err, "versions that are 10m0s ahead of the local clock")
		clustertest.RequireHeld(t, clustertest.NewStores(t, d, "a"), "k", "")
	})
}

// TestRestoreNeverExtendsTTL checks that a restored entry expires at the
// earlier of its wall-clock expiry and the end of its remaining TTL.
func TestRestoreNeverExtendsTTL(t *testing.T) {
	for _, ahead := range []time.Duration{0, -400 * time.Millisecond, 30 * time.Second} {
		t.Run(ahead.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 1)
				a := clustertest.NewStores(t, c, "a")
				require.NoError(t, a[0].Set(t.Context(), "brief", "v", peercache.WithTTL(10*time.Second)))
				require.NoError(t, a[0].Set(t.Context(), "long", "v", peercache.WithTTL(time.Minute)))
				before, _, err := a[0].LookupEntry(t.Context(), "long")
				require.NoError(t, err)
				file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
				time.Sleep(15 * time.Second)
				d := peercachetest.NewCluster(t, 1)
				clustertest.SetClock(d, 0, ahead)
				got := clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{})
				require.Equal(t, map[string]int64{snapshot.DroppedExpired: 1}, got.Dropped)
				b := clustertest.NewStores(t, d, "a")
				clustertest.RequireHeld(t, b, "long", "v")
				time.Sleep(time.Until(before.Expires) - ahead)
				clustertest.RequireHeld(t, b, "long", "")
			})
		})
	}
}

// TestRestoreWithLaggingClock checks that a node whose clock is slightly behind
// the writer's gives an entry no more TTL than the entry had when the snapshot
// was taken.
func TestRestoreWithLaggingClock(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		d := peercachetest.NewCluster(t, 1)
		clustertest.SetClock(d, 0, -400*time.Millisecond)
		a := clustertest.NewStores(t, c, "a")
		b := clustertest.NewStores(t, d, "a")
		require.NoError(t, a[0].Set(t.Context(), "brief", "v", peercache.WithTTL(time.Second)))
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{})
		time.Sleep(990 * time.Millisecond)
		clustertest.RequireHeld(t, b, "brief", "v")
		time.Sleep(12 * time.Millisecond) // Set and Restore each round the expiry time up
		clustertest.RequireHeld(t, b, "brief", "")
	})
}

func TestRestoreOfLoadedValues(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		loads := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})
		get := func(keys ...string) {
			for _, key := range keys {
				_, err := loads[0].Get(t.Context(), key)
				require.NoError(t, err)
			}
		}
		get("old")
		time.Sleep(8 * time.Minute)
		get("young")
		require.NoError(t, loads[0].Set(t.Context(), "written", "v"))
		time.Sleep(time.Second)
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		time.Sleep(5 * time.Minute)
		for _, o := range []struct {
			snapshot.RestoreOptions
			entries, old int64
		}{
			{snapshot.RestoreOptions{}, 2, 1},
			{snapshot.RestoreOptions{MaxAge: time.Hour}, 3, 0},
			{snapshot.RestoreOptions{MaxAge: time.Minute}, 1, 2},
			{snapshot.RestoreOptions{Loaded: snapshot.All}, 3, 0},
			{snapshot.RestoreOptions{Loaded: snapshot.None}, 1, 2},
		} {
			d := peercachetest.NewCluster(t, 1)
			things := clustertest.NewCache(t, d.Nodes[0], peercache.Options[string]{})
			for _, dry := range []bool{true, false} {
				o.DryRun = dry
				got := clustertest.Restore(t, d.Nodes[0], file, o.RestoreOptions)
				require.Equal(t, o.entries, got.Entries, o)
				require.Equal(t, o.old, got.Dropped[snapshot.DroppedOld], o)
				n, err := things.Len(t.Context())
				require.NoError(t, err)
				require.Equal(t, dry, n == 0)
			}
		}
	})
}

// TestSnapshotOfSomeCaches checks that the Caches options limit a snapshot and
// a restore to the entries and tombstones of the selected caches.
func TestSnapshotOfSomeCaches(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		for _, name := range []string{"a", "b", "c"} {
			cache := clustertest.NewStores(t, c, name)[0]
			for i := range 50 {
				require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), name))
			}
			require.NoError(t, cache.Delete(t.Context(), "0"))
		}
		some := clustertest.WholeCluster
		some.Caches = []string{"a", "b"}
		file, info := clustertest.Snapshot(t, c.Nodes[0], some)
		require.EqualValues(t, 98, info.Entries)
		require.EqualValues(t, 2, info.Tombstones)
		d := peercachetest.NewCluster(t, 2)
		require.EqualValues(
			t,
			49,
			clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{Caches: []string{"b", "c"}}).Entries,
		)
		clustertest.RequireHeld(t, clustertest.NewStores(t, d, "a"), "1", "")
		clustertest.RequireHeld(t, clustertest.NewStores(t, d, "b"), "1", "b")
		clustertest.RequireHeld(t, clustertest.NewStores(t, d, "c"), "1", "")
		// A full restore adds the entries of cache "a", which the first restore
		// skipped.
		require.EqualValues(t, 49, clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{}).Entries)
	})
}

// TestRestoredEntryIsReplicated restores an entry that both owners have
// evicted. The replica must copy the entry from the primary, although their
// version vectors show no missing writes.
func TestRestoredEntryIsReplicated(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
		a := clustertest.NewStores(t, c, "a")
		require.NoError(t, a[0].Set(t.Context(), "k", "v"))
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		for i := range 500 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(10_000, 1)))
		}
		time.Sleep(time.Second) // An eviction is complete when the owners have told each other.
		clustertest.RequireHeld(t, a, "k", "")
		require.EqualValues(t, 1, clustertest.Restore(t, c.Nodes[0], file, snapshot.RestoreOptions{}).Entries)
		time.Sleep(2 * time.Second)
		primary := 0
		if c.Nodes[0].Owners("a", "k")[0] != c.Nodes[0].Self() {
			primary = 1
		}
		c.Kill(primary)
		clustertest.RequireHeld(t, a[1-primary:2-primary], "k", "v")
	})
}

// TestRestoreBeforeCacheIsCreated checks that entries can be restored before
// their cache exists, and are readable once it is created.
func TestRestoreBeforeCacheIsCreated(t *testing.T) {
	type user struct{ Name string }
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		require.NoError(
			t,
			clustertest.NewCache(t, c.Nodes[0], peercache.Options[user]{}).Set(t.Context(), "1", user{"ada"}),
		)
		file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{})
		d := peercachetest.NewCluster(t, 3)
		require.EqualValues(t, 1, clustertest.Restore(t, d.Nodes[1], file, snapshot.RestoreOptions{}).Entries)
		time.Sleep(2 * time.Second)
		for _, users := range clustertest.NewCaches(t, d, peercache.Options[user]{}) {
			u, err := users.Get(t.Context(), "1")
			require.NoError(t, err)
			require.Equal(t, user{"ada"}, u)
		}
	})
}

// A killingWriter is a buffer that calls kill once, when more than at bytes
// have been written.
type killingWriter struct {
	bytes.Buffer
	at   int
	kill func()
}

func (k *killingWriter) Write(p []byte) (int, error) {
	if k.kill != nil && k.Len() > k.at {
		k.kill()
		k.kill = nil
	}
	return k.Buffer.Write(p)
}

// TestMemberFailsDuringSnapshot checks that a cluster snapshot contains every
// shard exactly once when a member fails and its shards must be copied from
// other owners.
func TestMemberFailsDuringSnapshot(t *testing.T) {
	long.Test(t)
	for _, end := range []string{"kill", "vanish", "shutdown"} {
		t.Run(end, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4)
				a := clustertest.NewStores(t, c, "a")
				for i := range 1000 {
					require.NoError(
						t,
						a[i%4].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(10_000, uint64(i))),
					)
				}
				var ended sync.WaitGroup
				file := &killingWriter{at: 1 << 20, kill: func() {
					ended.Go(
						func() {
							map[string]func(int){"kill": c.Kill, "vanish": c.Vanish, "shutdown": c.Shutdown}[end](1)
						},
					)
				}}
				client := c.StartClient()
				info, err := client.Snapshot(t.Context(), file, clustertest.WholeCluster)
				require.NoError(t, err)
				require.Nil(t, file.kill)
				ended.Wait()
				require.Equal(t, ring.Shards, info.Shards)
				require.EqualValues(t, 1000, info.Entries)
				d := peercachetest.NewCluster(t, 3)
				into := d.StartClient()
				require.EqualValues(
					t,
					1000,
					clustertest.Restore(t, into, file.Bytes(), snapshot.RestoreOptions{}).Entries,
				)
				clustertest.RequireHeld(t, clustertest.NewStores(t, d, "a"), "7", clustertest.LargeValue(10_000, 7))
			})
		})
	}
}

func TestMemberFailsDuringRestore(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		a := clustertest.NewStores(t, c, "a")
		for i := range 1000 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(10_000, 1)))
		}
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		d := peercachetest.NewCluster(t, 4)
		killed := false
		clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{Progress: func(done, total int64) {
			require.EqualValues(t, len(file), total)
			if !killed && done > total/2 {
				killed = true
				go d.Kill(2)
			}
		}})
		require.True(t, killed)
		time.Sleep(5 * time.Second)
		n, err := clustertest.NewStores(t, d, "a")[0].Len(t.Context())
		require.NoError(t, err)
		// Entries that had reached only the killed member are lost, like
		// unacknowledged writes. A second restore adds exactly those entries.
		require.EqualValues(t, 1000-n, clustertest.Restore(t, d.Nodes[0], file, snapshot.RestoreOptions{}).Entries)
	})
}

func TestRestoreTruncatedFile(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		a := clustertest.NewStores(t, c, "a")
		for i := range 1000 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(1000, uint64(i))))
		}
		file, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		d := peercachetest.NewCluster(t, 1)
		info, err := d.Nodes[0].Restore(t.Context(), bytes.NewReader(file[:len(file)/2]), snapshot.RestoreOptions{})
		var damage *snapshot.Damage
		require.ErrorAs(t, err, &damage)
		require.EqualValues(t, len(file)/2, damage.Offset)
		require.InDelta(t, 500, info.Entries, 200)
		n, err := clustertest.NewStores(t, d, "a")[0].Len(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, n, info.Entries)
		_, err = d.Nodes[0].Restore(t.Context(), strings.NewReader("text"), snapshot.RestoreOptions{})
		require.ErrorContains(t, err, "not a snapshot file")
	})
}

func TestSnapshotsAreEncryptedWithTheSecret(t *testing.T) {
	with := func(secret string, accept ...string) func(int, *peercache.Config) {
		return func(_ int, cfg *peercache.Config) {
			cfg.Secret = secret
			cfg.AcceptSecrets = accept
		}
	}
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, with("a secret of the cluster"))
		require.NoError(t, clustertest.NewStores(t, c, "a")[0].Set(t.Context(), "the key", "the value"))
		encrypted, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		require.NotContains(t, string(encrypted), "the ")
		plain, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Plain: true})
		_, err := snapshot.Verify(bytes.NewReader(plain))
		require.NoError(t, err)
		for _, d := range []struct {
			config func(int, *peercache.Config)
			err    string
		}{
			{with(""), "secret is needed"},
			{with("a secret that is another"), "another secret"},
			{with("a secret that is newer", "a secret of the cluster"), ""},
		} {
			n := peercachetest.NewCluster(t, 1, d.config).Nodes[0]
			_, err := n.Restore(t.Context(), bytes.NewReader(encrypted), snapshot.RestoreOptions{})
			if d.err == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, d.err)
			}
			got := clustertest.Restore(t, n, plain, snapshot.RestoreOptions{Plain: true})
			require.Equal(t, d.err != "", got.Entries == 1, "the entry is new only if the first restore failed")
		}
	})
}

func TestSnapshotFails(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		n := c.Nodes[0]
		full := errors.New("no space left on device")
		_, err := n.Snapshot(t.Context(), failingWriter{full}, clustertest.WholeCluster)
		require.ErrorIs(t, err, full)
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = n.Snapshot(ended, &bytes.Buffer{}, clustertest.WholeCluster)
		require.ErrorIs(t, err, context.Canceled)
		_, err = c.StartClient().Snapshot(t.Context(), &bytes.Buffer{}, snapshot.Options{})
		require.ErrorContains(t, err, "a client stores no data")
		c.Kill(0)
		_, err = n.Snapshot(t.Context(), &bytes.Buffer{}, clustertest.WholeCluster)
		require.ErrorIs(t, err, peercache.ErrClosed)
		_, err = n.Restore(t.Context(), &bytes.Buffer{}, snapshot.RestoreOptions{})
		require.ErrorIs(t, err, peercache.ErrClosed)
	})
}

type failingWriter struct{ err error }

func (f failingWriter) Write([]byte) (int, error) { return 0, f.err }

// TestSnapshotRespectsMaxRate checks that MaxRate throttles a snapshot and that
// the reported progress never decreases.
func TestSnapshotRespectsMaxRate(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		a := clustertest.NewStores(t, c, "a")
		for i := range 1000 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(1000, 1)))
		}
		o := clustertest.WholeCluster
		o.MaxRate = 100_000
		var last, all int64
		o.Progress = func(done, total int64) {
			require.GreaterOrEqual(t, done, last)
			last = done
			all = total
		}
		_, info := clustertest.Snapshot(t, c.Nodes[0], o)
		require.InDelta(t, 10, info.Took.Seconds(), 2)
		require.Equal(t, last, all)
	})
}

func TestRestoreBuffersFewShards(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[[]byte]{})
		for i := range 1000 {
			value := make([]byte, 8<<10)
			cryptorand.Read(value) // The file must not compress.
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), value))
		}
		data, _ := clustertest.Snapshot(t, c.Nodes[0], clustertest.WholeCluster)
		client := c.StartClient()
		file := bytes.NewReader(data)
		c.Network.DelayAll(100 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Error(t, clustertest.Err(client.Restore(ctx, file, snapshot.RestoreOptions{})))
		require.Less(t, file.Len(), len(data))
		require.Greater(t, file.Len(), len(data)/2, "the restore has read far ahead of the network")
	})
}
