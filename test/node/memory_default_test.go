package node

import (
	"fmt"
	"log"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// fromCgroup is the text with which errors describe the default limit of a node
// in a container of 4 MiB.
const fromCgroup = "1048576 (default, from the cgroup's memory limit)"

// startInContainer starts a node whose cgroup has a memory limit of 4 MiB.
func startInContainer(t *testing.T, cfg peercache.Config) *peercache.Node {
	startup.SettingsOf(&cfg).CgroupLimit = 4 << 20
	n, err := peercache.Start(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { n.Close() })
	return n
}

// joinFromContainer is like startInContainer, but adds the node to c.
func joinFromContainer(t *testing.T, c *peercachetest.Cluster, cfg peercache.Config) *peercache.Node {
	host := c.Network.Host("10.9.9.9")
	listener, err := host.Listen("10.9.9.9:7600")
	require.NoError(t, err)
	cfg.Name = "small"
	cfg.Listener = listener
	cfg.DialContext = host.DialContext
	cfg.Insecure = true
	cfg.Join = []string{c.Addr(0)}
	n := startInContainer(t, cfg)
	c.WaitAgreeAmong(append(c.Running(), n)...)
	return n
}

// recordDefaultLog records the messages of nodes without a Logger. The calling
// test must not be parallel.
func recordDefaultLog(t *testing.T) *clustertest.LogRecorder {
	logs := new(clustertest.LogRecorder)
	before := slog.Default()
	output := log.Writer()
	flags := log.Flags()
	slog.SetDefault(logs.Logger())
	t.Cleanup(func() {
		slog.SetDefault(before)
		log.SetOutput(output)
		log.SetFlags(flags)
	})
	return logs
}

func TestConfiguredMaxBytesIgnoresCgroup(t *testing.T) {
	var logs clustertest.LogRecorder
	n := startInContainer(t, peercache.Config{MaxBytes: 8 << 20, Logger: logs.Logger()})
	require.Equal(t, int64(8<<20), n.Stats().MaxBytes)
	n.Close() // flushes the log
	require.Len(t, logs.Matching("memory limit chosen", "max_bytes=8388608 source=configured"), 1)
}

func TestCacheLimitsAboveDefaultMaxBytes(t *testing.T) {
	synctest.Test(t, testCacheLimitsAboveDefaultMaxBytes)
}

func testCacheLimitsAboveDefaultMaxBytes(t *testing.T) {
	logs := recordDefaultLog(t)
	n := startInContainer(t, peercache.Config{})
	_, err := peercache.New(n, "fits", peercache.Options[string]{MinBytes: 100 << 10, MaxBytes: 1 << 20})
	require.NoError(t, err)
	require.Empty(t, logs.Text())

	options := peercache.Options[string]{MinBytes: 2 << 20, MaxBytes: 8 << 20}
	cache, err := peercache.New(n, "large", options)
	require.NoError(t, err)
	for _, message := range []string{"Options.MaxBytes lowered", "Options.MinBytes lowered"} {
		require.Len(t, logs.Matching("WARN", message, "cache=large", "max_bytes=1048576", "cgroup"), 1, logs.Text())
	}
	fill := func() int64 {
		for i := range 3000 {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), strings.Repeat("v", 1000)))
		}
		return cache.Stats().Bytes
	}
	require.LessOrEqual(t, fill(), int64(1<<20))

	// SetMaxBytes makes the limit explicit, and gives the cache the room that it asked for.
	require.NoError(t, n.SetMaxBytes(6<<20))
	require.Greater(t, fill(), int64(3_000_000))
	_, err = peercache.New(n, "another", options)
	require.ErrorContains(t, err, "MaxBytes: 8388608 exceeds Config.MaxBytes (6291456)")
}

func TestErrorsNameMaxBytesAndItsSource(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2, clustertest.WithConsensus)
		cfg := peercache.Config{Logger: slog.New(slog.DiscardHandler)}
		clustertest.WithConsensus(0, &cfg)
		small := joinFromContainer(t, c, cfg)

		value := strings.Repeat("v", 300<<10)
		for _, n := range []*peercache.Node{small, c.Nodes[0]} {
			err := clustertest.NewCache(t, n, peercache.Options[string]{}).Set(ctx, "key", value)
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			require.ErrorContains(t, err, "a quarter of Config.MaxBytes, which is "+fromCgroup)
		}

		options := peercache.Options[string]{Consistency: peercache.Linearizable}
		linear, err := peercache.New(c.Nodes[0], "linear", options)
		require.NoError(t, err)
		c.WaitAgreeAmong(append(c.Running(), small)...)
		for i := 0; err == nil; i++ {
			err = linear.Set(ctx, fmt.Sprint(i), value[:50_000])
		}
		require.ErrorIs(t, err, peercache.ErrFull)
		require.ErrorContains(t, err, "Config.MaxBytes, which is "+fromCgroup+" on small")

		for i := 0; err == nil || i == 0; i++ {
			_, err = peercache.New(small, fmt.Sprint("cache", i), peercache.Options[string]{})
		}
		require.ErrorContains(t, err, "a MaxBytes of "+fromCgroup)
	})
}

func TestErrTooLargeDoesNotBlameMaxBytesForMaxValueBytes(t *testing.T) {
	n := startInContainer(t, peercache.Config{MaxValueBytes: 10})
	err := clustertest.NewCache(t, n, peercache.Options[string]{}).Set(t.Context(), "key", "eleven byte")
	require.ErrorIs(t, err, peercache.ErrTooLarge)
	require.NotContains(t, err.Error(), "MaxBytes")
}

func TestWarningAboutSmallDefaultMaxBytes(t *testing.T) {
	const warning = "default MaxBytes is below that of other members"
	for _, tt := range []struct {
		name         string
		small, other peercache.Config
		warns        bool
	}{
		{"others are configured", peercache.Config{}, peercache.Config{MaxBytes: 4 << 20}, true},
		{"others have a higher default", peercache.Config{}, peercache.Config{}, true},
		{"weights are too close", peercache.Config{}, peercache.Config{MaxBytes: 4 << 20, Weight: 2}, true},
		{"weights are in proportion", peercache.Config{}, peercache.Config{MaxBytes: 4 << 20, Weight: 4}, false},
		{"limits are equal", peercache.Config{Weight: 2}, peercache.Config{MaxBytes: 1 << 20}, false},
		{"limit is configured", peercache.Config{MaxBytes: 1 << 20}, peercache.Config{}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			logs := recordDefaultLog(t)
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) {
					cfg.MaxBytes = tt.other.MaxBytes
					cfg.Weight = tt.other.Weight
				})
				small := joinFromContainer(t, c, tt.small)
				c.Shutdown(1) // A further change of the view does not repeat the warning.
				c.WaitAgreeAmong(c.Nodes[0], small)
				problems := func() string {
					return fmt.Sprint(c.Nodes[0].Report(t.Context(), report.Options{}).Problems)
				}
				if !tt.warns {
					require.Empty(t, logs.Matching(warning))
					require.NotContains(t, problems(), "MaxBytes")
					return
				}
				require.Len(t, logs.Matching(warning, "Weight", "max_bytes=1048576", "cgroup", "node-"), 1, logs.Text())
				require.Contains(t, problems(), "MaxBytes of small is below that of other members")
				require.Contains(t, problems(), fromCgroup)

				require.NoError(t, small.SetMaxBytes(1<<20))
				time.Sleep(time.Second)
				require.NotContains(t, problems(), "MaxBytes")
			})
		})
	}
}
