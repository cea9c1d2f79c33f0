package near

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestLargeValues loads, writes and reads values that are large enough to use
// the bulk connection, including while the primary is paused or dead.
func TestLargeValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		loads := 0
		large := strings.Repeat("0123456789abcdef", 100_000)
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
				loads++
				return large + key, nil
			}},
		)
		bytesTo := func(i, j int) int64 {
			for _, p := range c.Nodes[i].Stats().Peers {
				if p.Incarnation == c.Nodes[j].Self().Incarnation {
					return p.BytesIn + p.BytesOut
				}
			}
			return 0
		}
		keys := clustertest.KeysOf(c, 3, 0, 1)
		for i, key := range keys {
			clustertest.RequireAll(t, key, large+key, all[2], all[0], all[1], all[2])
			require.Equal(t, i+1, loads)
		}
		before := bytesTo(2, 0)
		for _, key := range keys {
			require.NoError(t, all[2].Set(t.Context(), key, key+large))
			clustertest.RequireAll(t, key, key+large, all...)
		}
		require.Greater(t, bytesTo(2, 0)-before, int64(2*len(keys)*len(large)))

		got, err := all[2].GetMany(t.Context(), keys)
		require.NoError(t, err)
		for _, key := range keys {
			require.Equal(t, key+large, got[key])
		}
		// If the primary is paused, the read fails over to the replica.
		c.Network.Delay(c.Host(0), c.Host(2), 5*time.Millisecond)
		c.Pause(0)
		for _, key := range keys {
			clustertest.RequireAll(t, key, key+large, all[2])
		}
		c.Resume(0)
		time.Sleep(time.Second)
		c.Kill(0)
		for _, key := range keys {
			clustertest.RequireAll(t, key, key+large, all[1:]...)
		}
		require.Equal(t, len(keys), loads)
	})
}

// TestKnownLargeKeyTakesOneRoundTrip checks that reading a key whose value was
// large last time takes one round trip instead of two. The read must still work
// if the value has since become small or has been deleted.
func TestKnownLargeKeyTakesOneRoundTrip(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const delay = time.Millisecond
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{
				DisableNearLeases: true,
				Load:              func(context.Context, string) (string, error) { return "loaded", nil },
			},
		)
		key := clustertest.KeysOf(c, 1, 0, 1)[0]
		large := strings.Repeat("v", 300_000)
		clustertest.WaitGracePeriod(c)
		c.Network.Delay(c.Host(2), c.Host(0), delay)
		read := func(want string) time.Duration {
			start := time.Now()
			clustertest.RequireAll(t, key, want, all[2])
			return time.Since(start)
		}
		for want, change := range map[string]func() error{
			"small":  func() error { return all[0].Set(t.Context(), key, "small") },
			"loaded": func() error { return all[0].Delete(t.Context(), key) },
		} {
			require.NoError(t, all[0].Set(t.Context(), key, large))
			require.GreaterOrEqual(t, read(large), 2*delay)
			require.Equal(t, delay, read(large))
			require.NoError(t, change())
			read(want)
		}
	})
}

// TestCallerMayReuseBufferAfterSetReturns checks that a caller may overwrite
// its byte slice once Set has timed out, even though the write is still being
// replicated.
func TestCallerMayReuseBufferAfterSetReturns(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		key := clustertest.KeyOf(c, 0, 1)
		value := bytes.Repeat([]byte("v"), 4<<20)
		c.Network.Rate(c.Host(0), c.Host(1), 10<<20)
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		require.ErrorIs(t, all[0].Set(ctx, key, value), peercache.ErrPartialWrite)
		clear(value)

		time.Sleep(time.Second)
		c.Kill(0)
		got, err := all[1].Get(t.Context(), key)
		require.NoError(t, err)
		require.Equal(t, len(value), bytes.Count(got, []byte("v")))
	})
}
