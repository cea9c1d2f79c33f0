package node

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// savedFiles returns the sorted paths of the files in dir, excluding the lock
// file and the dirty marker.
func savedFiles(t *testing.T, dir string) []string {
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	return slices.DeleteFunc(
		files,
		func(f string) bool { return filepath.Base(f) == "lock" || filepath.Base(f) == "dirty" },
	)
}

// TestFullClusterRestartKeepsData stops all nodes and restarts them from their
// snapshots. All written values must survive, and no key may be reloaded.
func TestFullClusterRestartKeepsData(t *testing.T) {
	long.Test(t)
	for _, end := range []string{"one after the other", "at once", "killed"} {
		t.Run(end, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const keys = 1000
				_, dirs := clustertest.SnapshotDirs(t, time.Minute)
				c := peercachetest.NewCluster(t, 3, dirs)
				var loads atomic.Int64
				load := peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
					loads.Add(1)
					return key, nil
				}}
				written := clustertest.NewStores(t, c, "written")
				loaded := clustertest.NewCaches(t, c, load)
				for i := range keys {
					require.NoError(t, written[i%3].Set(t.Context(), fmt.Sprint(i), fmt.Sprint("v", i)))
					_, err := loaded[i%3].Get(t.Context(), fmt.Sprint(i))
					require.NoError(t, err)
				}
				require.NoError(t, written[0].Delete(t.Context(), "0"))
				var ends sync.WaitGroup
				switch end {
				case "killed":
					time.Sleep(90 * time.Second)
					for i := range 3 {
						c.Kill(i)
					}
				case "at once":
					for i := range 3 {
						ends.Go(func() { c.Shutdown(i) })
					}
				default:
					for i := range 3 {
						c.Shutdown(i)
					}
				}
				ends.Wait()
				time.Sleep(time.Minute)
				c.StartTogether(0, 1, 2)
				c.WaitAgree()

				written = clustertest.NewStores(t, c, "written")
				loaded = clustertest.NewCaches(t, c, load)
				loads.Store(0)
				clustertest.RequireHeld(t, written, "0", "")
				for i := range keys {
					if i > 0 {
						clustertest.RequireHeld(t, written[i%3:i%3+1], fmt.Sprint(i), fmt.Sprint("v", i))
					}
					_, err := loaded[i%3].Get(t.Context(), fmt.Sprint(i))
					require.NoError(t, err)
				}
				require.Zero(t, loads.Load())
			})
		})
	}
}

// TestRestartTransfersOnlyChanges restarts the nodes one at a time. Each node
// must regain its previous shards and transfer only the entries that changed
// while it was down.
func TestRestartTransfersOnlyChanges(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const keys, size = 3000, 4000
		_, dirs := clustertest.SnapshotDirs(t, 0)
		c := peercachetest.NewCluster(t, 3, dirs)
		a := clustertest.NewStores(t, c, "a")
		for i := range keys {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(size, uint64(i))))
		}
		for restarted := range 3 {
			// Wait until previous owners have dropped their orphaned shards.
			time.Sleep(time.Minute)
			c.Shutdown(restarted)
			other := a[(restarted+1)%3]
			for i := range keys / 100 {
				require.NoError(
					t,
					other.Set(t.Context(), fmt.Sprint(100+i), clustertest.LargeValue(size, uint64(restarted))),
				)
			}
			require.NoError(t, other.Delete(t.Context(), fmt.Sprint(restarted)))
			c.WaitAgree()
			a[restarted] = clustertest.NewStore(t, c.Start(restarted), "a")
			c.WaitAgree()
			s := c.Nodes[restarted].Stats()
			require.Less(t, s.SyncBytes, int64(keys*size*3/100))
			for i := range 10 {
				want := clustertest.LargeValue(size, uint64(i))
				if i <= restarted {
					want = ""
				}
				clustertest.RequireHeld(t, a, fmt.Sprint(i), want)
			}
		}
	})
}

// TestRestartFromSingleSnapshot restarts a cluster in which only one node has a
// snapshot. That node must hand off the shards that it no longer owns, so that
// no key is lost.
func TestRestartFromSingleSnapshot(t *testing.T) {
	long.Test(t)
	for _, delay := range []time.Duration{0, 10 * time.Second} {
		t.Run(delay.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				dir, dirs := clustertest.SnapshotDirs(t, 0)
				c := peercachetest.NewCluster(t, 3, dirs)
				a := clustertest.NewStores(t, c, "a")
				for i := range 1000 {
					require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), "v"))
				}
				for _, i := range []int{1, 2, 0} {
					c.Shutdown(i)
				}
				require.NoError(t, os.RemoveAll(filepath.Join(dir, "1")))
				require.NoError(t, os.RemoveAll(filepath.Join(dir, "2")))
				c.StartTogether(1, 2)
				time.Sleep(delay)
				c.Start(0)
				c.WaitAgree()
				time.Sleep(2 * time.Second)
				a = clustertest.NewStores(t, c, "a")
				for i := range 1000 {
					clustertest.RequireHeld(t, a, fmt.Sprint(i), "v")
				}
			})
		})
	}
}

// TestSnapshotOmitsOrphanedShards checks that a snapshot does not include stale
// entries from shards that the node used to own and has not yet dropped.
func TestSnapshotOmitsOrphanedShards(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		dir, dirs := clustertest.SnapshotDirs(t, 0)
		c := peercachetest.NewCluster(t, 1, dirs)
		a := clustertest.NewStores(t, c, "a")
		set := func(value string) {
			for i := range 300 {
				require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), value))
			}
		}
		set("old")
		c.StartTogether(1, 2, 3)
		c.WaitAgree()
		time.Sleep(3 * time.Second)
		set("new")
		c.Shutdown(0)
		file, err := os.Open(filepath.Join(dir, "0", "snapshot-000001.pcs"))
		require.NoError(t, err)
		defer file.Close()
		r, err := snapshot.Open(file)
		require.NoError(t, err)
		count := 0
		for e, err := range r.Entries() {
			require.NoError(t, err)
			require.Equal(t, "new", string(e.Value))
			count++
		}
		require.InDelta(t, 150, count, 50)
	})
}

// TestLateRestartResurrectsNoKeys restarts a node from an hour-old snapshot.
// Keys that were deleted or cleared in the meantime must not return, even
// though their tombstones have expired.
func TestLateRestartResurrectsNoKeys(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		_, dirs := clustertest.SnapshotDirs(t, 0)
		c := peercachetest.NewCluster(t, 3, dirs)
		a := clustertest.NewStores(t, c, "a")
		b := clustertest.NewStores(t, c, "b")
		for i := range 100 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), "old"))
			require.NoError(t, b[0].Set(t.Context(), fmt.Sprint(i), "old"))
		}
		c.Shutdown(1)
		for i := range 50 {
			require.NoError(t, a[0].Delete(t.Context(), fmt.Sprint(i)))
		}
		require.NoError(t, b[0].Clear(t.Context()))
		time.Sleep(time.Hour)
		n := c.Start(1)
		a[1] = clustertest.NewStore(t, n, "a")
		b[1] = clustertest.NewStore(t, n, "b")
		c.WaitAgree()
		c.Kill(0)
		c.WaitAgree()
		a = a[1:]
		b = b[1:]
		for i := range 100 {
			want := "old"
			if i < 50 {
				want = ""
			}
			clustertest.RequireHeld(t, a, fmt.Sprint(i), want)
			clustertest.RequireHeld(t, b, fmt.Sprint(i), "")
		}
	})
}

// TestSnapshotDirKeepsTwoFiles checks that the two newest periodic snapshots
// are kept, and that a node falls back to the older file if the newer file is
// corrupt.
func TestSnapshotDirKeepsTwoFiles(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		dir, dirs := clustertest.SnapshotDirs(t, time.Minute)
		var failed atomic.Int64
		c := peercachetest.NewCluster(t, 1, dirs, func(_ int, cfg *peercache.Config) {
			cfg.Events = &peercache.Events{SnapshotFailed: func(error) { failed.Add(1) }}
		})
		a := clustertest.NewStores(t, c, "a")
		for i := range 200 {
			require.NoError(t, a[0].Set(t.Context(), fmt.Sprint(i), "v"))
		}
		time.Sleep(5*time.Minute + time.Second)
		files := savedFiles(t, filepath.Join(dir, "0"))
		require.Equal(
			t,
			[]string{filepath.Join(dir, "0", "snapshot-000004.pcs"), filepath.Join(dir, "0", "snapshot-000005.pcs")},
			files,
		)
		c.Kill(0)
		info, err := os.Stat(files[1])
		require.NoError(t, err)
		require.True(t, info.Mode() == 0o600 || runtime.GOOS == "windows", info.Mode())
		require.NoError(t, os.Truncate(files[1], info.Size()/2))
		require.Zero(t, failed.Load())
		c.Start(0)
		a = clustertest.NewStores(t, c, "a")
		for i := range 200 {
			clustertest.RequireHeld(t, a, fmt.Sprint(i), "v")
		}
		synctest.Wait()
		require.EqualValues(t, 1, failed.Load())
	})
}

// TestUnwritableSnapshotDir checks that an unwritable SnapshotDir is reported
// through SnapshotFailed and Shutdown, and does not make cache calls fail.
func TestUnwritableSnapshotDir(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "file")
		require.NoError(t, os.WriteFile(file, nil, 0o600))
		var reported atomic.Pointer[error]
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
			cfg.SnapshotDir = file
			cfg.SnapshotEvery = time.Minute
			cfg.Events = &peercache.Events{SnapshotFailed: func(err error) { reported.Store(&err) }}
		})
		synctest.Wait()
		require.ErrorContains(t, *reported.Swap(nil), file, "the failure should be reported at startup")
		a := clustertest.NewStores(t, c, "a")
		require.NoError(t, a[0].Set(t.Context(), "k", "v"))
		time.Sleep(time.Minute + time.Second)
		require.ErrorContains(t, *reported.Load(), file)
		clustertest.RequireHeld(t, a, "k", "v")
		require.ErrorContains(t, c.Nodes[0].Shutdown(t.Context()), "SnapshotDir "+file)
	})
}

// TestRestartHandsOffSnapshotToNewOwners restarts a node from its snapshot into
// a cluster whose other members are empty. They transfer its shards over slow
// links that keep disconnecting. Every key must end up on exactly two members.
func TestRestartHandsOffSnapshotToNewOwners(t *testing.T) {
	long.Scale(t)
	for _, breaks := range []bool{false, true} {
		t.Run(fmt.Sprint("breaks ", breaks), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const keys = 3000
				_, dirs := clustertest.SnapshotDirs(t, 0)
				c := peercachetest.NewCluster(t, 1, dirs)
				first := clustertest.NewStores(t, c, "a")[0]
				for i := range keys {
					require.NoError(t, first.Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(6_000, uint64(i))))
				}
				c.Shutdown(0)
				c.StartTogether(1, 2, 3, 4)
				time.Sleep(10 * time.Second)
				c.Network.RateAll(3 << 20)
				c.Network.DelayAll(5 * time.Millisecond)
				c.Start(0)
				for range 8 {
					time.Sleep(150 * time.Millisecond)
					if breaks {
						for _, n := range c.Running() {
							clustertest.InternalsOf(n).Disconnect()
						}
					}
				}
				c.WaitAgree()
				time.Sleep(5 * time.Minute)
				copies := make(map[int]int)
				for i := range keys {
					held := 0
					for _, n := range c.Running() {
						if clustertest.InternalsOf(n).Describe("a", fmt.Sprint(i)) != "" {
							held++
						}
					}
					copies[held]++
				}
				require.Equal(t, map[int]int{2: keys}, copies)
			})
		})
	}
}
