package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// kinds returns the kinds of the events that occurred after since, oldest
// first.
func kinds(c *report.Cluster, since time.Time) (kinds []report.Kind) {
	for _, e := range slices.Backward(c.Events) {
		if e.Time.After(since) {
			kinds = append(kinds, e.Kind)
		}
	}
	return kinds
}

func TestReportAfterMemberFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{})
		require.NoError(t, err)
		for i := range 200 {
			require.NoError(t, users.Set(t.Context(), fmt.Sprint(i), "v"))
		}
		time.Sleep(10 * time.Second)
		r := c.Nodes[0].Report(t.Context(), report.Options{})
		require.Empty(t, r.Problems)
		require.Len(t, r.Members, 4)
		owned := 0
		for _, m := range r.Members {
			require.Equal(t, "active", m.State)
			require.Equal(t, r.Digest, m.Node.Digest)
			require.Len(t, m.Node.Peers, 3)
			require.Equal(t, m.ID == r.By, m.Seen == nil)
			owned += m.Node.Shards.Owned
		}
		require.Equal(t, 2*len(r.Shards), owned)

		killed := time.Now()
		c.Kill(3)
		c.WaitAgree()
		time.Sleep(10 * time.Second)
		r = c.Nodes[0].Report(t.Context(), report.Options{})
		require.Empty(t, r.Problems)
		require.Equal(t, []report.Kind{report.Lost, report.Promoted, report.Synced}, kinds(r, killed))
		require.Len(t, r.Events[0].By, 3)
		require.Contains(t, r.Events[2].Text, "node-3")
	})
}

// The report counts local reads and invalidations, and names a member whose
// lease repeatedly delays writes.
func TestReportNearCopies(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := make([]*peercache.Cache[string], 3)
		for i, node := range c.Nodes {
			var err error
			caches[i], err = peercache.New(node, "users", peercache.Options[string]{DisableNearLeases: i == 1})
			require.NoError(t, err)
		}
		writer := caches[0]
		holder := caches[2]
		key := "k"
		for slices.ContainsFunc(c.Nodes[0].Owners("users", key), func(m peercache.Member) bool {
			return m.Name == c.Nodes[2].Self().Name
		}) {
			key += "k"
		}
		readTenTimes := func() {
			time.Sleep(time.Minute)
			for range 10 {
				_, err := holder.Get(t.Context(), key)
				require.NoError(t, err)
			}
		}
		require.NoError(t, writer.Set(t.Context(), key, "v"))
		readTenTimes()
		require.NoError(t, writer.Set(t.Context(), key, "v"))
		users := c.Nodes[0].Report(t.Context(), report.Options{}).Caches[0]
		require.InDelta(t, 0.9, users.Reads.LocalShare(), 0.001)
		require.EqualValues(t, 1, users.NearInvalidations)
		require.Zero(t, users.LeaseWaits)
		require.Equal(t, "true", users.Options["DisableNearLeases"])

		for range 3 {
			readTenTimes()
			require.Empty(t, c.Nodes[0].Report(t.Context(), report.Options{}).Problems)
			c.Pause(2)
			require.NoError(t, writer.Set(t.Context(), key, "v"))
			c.Resume(2)
		}
		time.Sleep(time.Minute)
		r := c.Nodes[0].Report(t.Context(), report.Options{})
		require.EqualValues(t, 3, r.Caches[0].LeaseWaits)
		require.Len(t, r.Problems, 1)
		require.Equal(t, "node-2 delayed writes 3 times in the last 10 minutes", r.Problems[0].What)
	})
}

func TestReportPeerLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{})
		require.NoError(t, err)
		for i := range 100 {
			require.NoError(t, users.Set(t.Context(), fmt.Sprint(i), "v"))
		}
		c.Network.Delay(c.Host(0), c.Host(1), 5*time.Millisecond)
		for i := range 100 {
			_, _, err := users.Lookup(t.Context(), fmt.Sprint(i))
			require.NoError(t, err)
		}
		for _, m := range c.Nodes[0].Report(t.Context(), report.Options{}).Members {
			if m.Name == "node-1" {
				require.InDelta(t, 5, m.Seen.P50Ms, 0.7)
				require.GreaterOrEqual(t, m.Seen.P99Ms, m.Seen.P50Ms)
			}
		}
	})
}

func TestReportUnresponsiveMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		time.Sleep(10 * time.Second)
		c.Pause(2)
		// Wait until the member is reported as unresponsive rather than slow.
		time.Sleep(time.Second)
		start := time.Now()
		r := c.Nodes[0].Report(t.Context(), report.Options{})
		require.Equal(t, 100*time.Millisecond, time.Since(start))
		c.Resume(2)
		for _, m := range r.Members {
			require.Equal(t, m.Name == "node-2", m.Absent != "")
			require.Equal(t, m.Name == "node-2", m.Node == nil)
		}
		require.Equal(t, report.Alarm, r.Problems[0].Severity)
		require.Contains(t, r.Problems[0].What, "node-2 is not responding")
	})
}

func TestReportFromClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		client := c.StartClient()
		require.NoError(t, client.WaitReady(t.Context()))
		users, err := peercache.New(client, "users", peercache.Options[string]{TTL: time.Minute})
		require.NoError(t, err)
		require.NoError(t, users.Set(t.Context(), "42", "four"))
		r := client.Report(t.Context(), report.Options{})
		require.Len(t, r.Members, 3)
		for _, m := range r.Members {
			require.NotNil(t, m.Node)
			require.NotNil(t, m.Seen)
		}
	})
}

func TestInspectKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		n := c.Nodes[0]
		ctx := context.Background()
		for _, h := range n.InspectKey(ctx, "none", "42") {
			require.Equal(t, report.Nothing, h.State)
		}
		users, err := peercache.New(n, "users", peercache.Options[[]byte]{TTL: time.Minute})
		require.NoError(t, err)
		var ver peercache.Version
		require.NoError(t, users.Set(ctx, "42", []byte("four"), peercache.ReportVersion(&ver)))
		replicas := n.InspectKey(ctx, "users", "42")
		require.Len(t, replicas, 2)
		for i, m := range n.Owners("users", "42") {
			require.InDelta(t, 60_000, replicas[i].TTLMs, 1)
			replicas[i].TTLMs = 0
			require.Equal(t, report.Holder{
				Member: fmt.Sprintf("%016x", m.Incarnation), Name: m.Name, Owner: i + 1,
				State: report.Value, Version: ver.String(), Size: 4,
				Written: ver.String(), Complete: true, Digest: fmt.Sprintf("%016x", n.Stats().TableDigest),
			}, replicas[i])
		}
		require.NoError(t, users.Delete(ctx, "42"))
		require.Equal(t, report.Deleted, n.InspectKey(ctx, "users", "42")[1].State)
	})
}

func TestCachesAndHotKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		ctx := t.Context()
		var caches []*peercache.Cache[string]
		for i, n := range c.Nodes {
			cache, err := peercache.New(n, "users", peercache.Options[string]{
				Load: func(_ context.Context, key string) (string, error) { return key, nil },
				TTL:  time.Duration(1+i/2) * time.Minute,
			})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		usersReport := func(o report.Options) report.Total {
			r := c.Nodes[1].Report(ctx, o)
			require.Empty(t, r.Problems)
			require.Len(t, r.Caches, 1)
			return r.Caches[0]
		}
		for _, cache := range caches {
			for range 100 {
				_, err := cache.Get(ctx, "before")
				require.NoError(t, err)
			}
		}
		users := usersReport(report.Options{})
		require.Empty(t, users.Hot) // The first report starts hot-key tracking.
		require.Equal(t, int64(300), users.Reads.All)
		require.Equal(t, int64(1), users.Loads.Calls)
		require.Equal(t, 3, users.Members)
		require.Equal(t, "1m0s", users.Options["TTL"])
		require.Len(t, users.Mismatches, 1)
		require.Equal(t, "2m0s", users.Mismatches[0].Values[1].Value)

		for range 10_000 {
			for _, cache := range caches {
				_, err := cache.Get(ctx, "hot")
				require.NoError(t, err)
			}
		}
		time.Sleep(time.Second)
		users = usersReport(report.Options{Keys: true})
		require.Equal(t, "hot", *users.Hot[0].Key)
		require.InEpsilon(t, 30_000, users.Hot[0].PerSecond, 0.1)
		require.Nil(t, usersReport(report.Options{}).Hot[0].Key)
		time.Sleep(time.Minute) // Hot-key tracking stops when there are no queries.
		require.Empty(t, usersReport(report.Options{}).Hot)
	})
}

// hotKeyHashes starts a member for each secret and reads one key on all members. It
// returns the key's hash in each member's report.
func hotKeyHashes(t *testing.T, secrets ...string) (hashes []string) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, len(secrets), func(i int, cfg *peercache.Config) {
			cfg.Secret = secrets[i]
			if cfg.Secret != "" {
				cfg.AcceptSecrets = secrets
			}
		})
		for _, n := range c.Nodes {
			cache, err := peercache.New(n, "users", peercache.Options[string]{})
			require.NoError(t, err)
			require.NoError(t, cache.Set(t.Context(), "hot", "v"))
			n.Report(t.Context(), report.Options{}) // starts tracking
			for range 3000 {
				cache.Get(t.Context(), "hot")
			}
		}
		for _, n := range c.Nodes {
			r := n.Report(t.Context(), report.Options{})
			hot := r.Caches[0].Hot
			require.Len(t, hot, 1, "the members' counts should merge")
			for _, m := range r.Members {
				require.Equal(t, hot[0].Hash, m.Node.Caches[0].Hot[0].Hash)
			}
			hashes = append(hashes, hot[0].Hash)
		}
	})
	return hashes
}

func TestHashesAreKeyed(t *testing.T) {
	rotating := hotKeyHashes(t, "the-previous-secret", "the-previous-secret", "the-following-secret")
	require.Equal(t, rotating[0], rotating[1])
	require.NotEqual(t, rotating[0], rotating[2])

	open := hotKeyHashes(t, "", "")
	require.NotEqual(t, open[0], open[1], "a node without a secret should use a random value")
}
