package repair

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const (
	defaultRowBytes = 4000
	// rowCost is about the memory that a stored row of that size takes.
	rowCost = 4300
	// slowLinkRate is the bandwidth of a slow link, in bytes per second.
	slowLinkRate = 1_000_000
)

// rowsIn returns the number of rows that fill the stores of members with a total MaxBytes
// of maxBytes. Entries may use 13/16 of MaxBytes.
func rowsIn(maxBytes int) int { return maxBytes * 13 / 16 / rowCost }

// A serviceCluster caches database rows in the cache "things", and keeps written values in the
// cache "sessions". All values differ and are incompressible, so that a transfer carries
// their full size.
type serviceCluster struct {
	*fullCluster
	sessionOptions peercache.Options[string]
	sessionCaches  []*peercache.Cache[string] // by node index
	sessions       map[string]string          // the latest value of each session
	rowBytes       int                        // size of the values that the loader returns
	sessionBytes   int                        // size of the values that writeSessions writes

	changes sync.Map // has the keys of the rows that have changed in the database
}

// withMaxBytes gives all members the same Config.MaxBytes.
func withMaxBytes(maxBytes int64) func(int, *peercache.Config) {
	return func(_ int, cfg *peercache.Config) { cfg.MaxBytes = maxBytes }
}

// newServiceCluster starts a cluster whose sessions have the given Options.MinBytes.
func newServiceCluster(
	t *testing.T, members int, minBytes int64, mutate ...func(int, *peercache.Config),
) *serviceCluster {
	return startService(t, peercachetest.NewCluster(t, members, mutate...), minBytes)
}

// startService is like newServiceCluster, but for a cluster that is running.
func startService(t *testing.T, cluster *peercachetest.Cluster, minBytes int64) *serviceCluster {
	c := &serviceCluster{
		fullCluster:    &fullCluster{t: t, Cluster: cluster},
		sessionOptions: peercache.Options[string]{MinBytes: minBytes},
		sessions:       make(map[string]string),
		rowBytes:       defaultRowBytes,
		sessionBytes:   400,
	}
	c.options.Load = func(_ context.Context, key string) (string, error) {
		c.loads.Add(1)
		return c.row(key), nil
	}
	for _, n := range c.Nodes {
		c.createCaches(n)
	}
	clustertest.WaitGracePeriod(c.Cluster)
	return c
}

func (c *serviceCluster) createCaches(n *peercache.Node) {
	sessions, err := peercache.New(n, "sessions", c.sessionOptions)
	require.NoError(c.t, err)
	c.sessionCaches = append(c.sessionCaches, sessions)
	c.caches = append(c.caches, clustertest.NewCache(c.t, n, c.options))
}

// startMember starts another member, and does not wait for its transfers.
func (c *serviceCluster) startMember() { c.createCaches(c.Start(len(c.Nodes))) }

// add starts another member, and waits for its transfers.
func (c *serviceCluster) add() {
	c.startMember()
	c.WaitAgree()
}

// randomValue returns size incompressible bytes that depend on seed.
func randomValue(seed string, size int) string {
	var key [32]byte
	copy(key[:], strconv.FormatUint(xxhash.Sum64String(seed), 16))
	b := make([]byte, size)
	rand.NewChaCha8(key).Read(b)
	return string(b)
}

// row returns the database's current value of a row.
func (c *serviceCluster) row(key string) string {
	_, isChanged := c.changes.Load(key)
	return randomValue(fmt.Sprint(key, " ", isChanged), c.rowBytes)
}

// rowKeys returns the keys of the rows from first to end-1.
func rowKeys(first, end int) (keys []string) {
	for i := first; i < end; i++ {
		keys = append(keys, strconv.Itoa(i))
	}
	return keys
}

// getRows reads rows on one member, and waits for the replication of the loaded values.
func (c *serviceCluster) getRows(member int, keys []string) {
	for batch := range slices.Chunk(keys, 50) {
		require.NoError(c.t, clustertest.Err(c.caches[member].GetMany(c.t.Context(), batch)))
		time.Sleep(5 * time.Millisecond)
	}
	time.Sleep(100 * time.Millisecond)
}

// changeRows changes rows in the database, deletes them from the cache, and loads them again.
// A row can change only once.
func (c *serviceCluster) changeRows(member int, keys []string) {
	for _, key := range keys {
		c.changes.Store(key, true)
	}
	require.NoError(c.t, c.caches[member].Delete(c.t.Context(), keys...))
	c.getRows(member, keys)
}

// writeSessions gives the first count sessions new values.
func (c *serviceCluster) writeSessions(member, count int) {
	values := make(map[string]string)
	for i := range count {
		key := fmt.Sprint("session-", i)
		values[key] = randomValue(key+c.sessions[key], c.sessionBytes)
	}
	maps.Copy(c.sessions, values)
	require.NoError(c.t, c.sessionCaches[member].SetMany(c.t.Context(), values))
}

func (c *serviceCluster) sessionKeys() []string { return slices.Collect(maps.Keys(c.sessions)) }

// checkSessions reads all sessions on one member. It returns the number of sessions that
// are missing, and the number that have an old value.
func (c *serviceCluster) checkSessions(member int) (missing, old int) {
	got, err := c.sessionCaches[member].LookupMany(c.t.Context(), c.sessionKeys())
	require.NoError(c.t, err)
	for key, value := range got {
		if value != c.sessions[key] {
			old++
		}
	}
	return len(c.sessions) - len(got), old
}

// stores reports whether a member's store has a value for a key.
func (c *serviceCluster) stores(member int, cache, key string) bool {
	e, ok := clustertest.InternalsOf(c.Nodes[member]).Peek(cache, key)
	return ok && e.IsValue()
}

// countWithCopies returns the number of keys whose value is stored on at least the given
// number of its owners.
func (c *serviceCluster) countWithCopies(cache string, keys []string, copies int) (count int) {
	observer := c.Running()[0]
	for _, key := range keys {
		stored := 0
		for _, owner := range observer.Owners(cache, key) {
			member, _ := strconv.Atoi(strings.TrimPrefix(owner.Name, "node-"))
			if c.stores(member, cache, key) {
				stored++
			}
		}
		if stored >= copies {
			count++
		}
	}
	return count
}

// startLeaving calls Shutdown on the members from first to end-1 at once. The returned
// function waits for the calls for at most grace, and then kills the members, as Kubernetes
// does. It returns the number of members that had not left by then.
func (c *serviceCluster) startLeaving(first, end int) (finish func(grace time.Duration) (killed int)) {
	results := make(chan error, end-first)
	for _, n := range c.Nodes[first:end] {
		go func() { results <- n.Shutdown(context.Background()) }()
	}
	return func(grace time.Duration) int {
		for start := time.Now(); len(results) < cap(results) && time.Since(start) < grace; {
			time.Sleep(10 * time.Millisecond)
		}
		left := len(results)
		for range left {
			require.NoError(c.t, <-results)
		}
		for i := first; i < end; i++ {
			c.Network.Host(c.Host(i)).Crash() // All members die at the same instant.
		}
		for i := first; i < end; i++ {
			c.Kill(i)
		}
		return cap(results) - left
	}
}

// scaleDown shuts down all members but the first survivors at once.
func (c *serviceCluster) scaleDown(survivors int) {
	require.Zero(c.t, c.startLeaving(survivors, len(c.Nodes))(time.Minute), "members that have not left")
	c.WaitAgree()
}

// syncBytes returns the bytes that the running members have received in transfers and repairs.
func (c *serviceCluster) syncBytes() (total int64) {
	for _, n := range c.Running() {
		total += n.Stats().SyncBytes
	}
	return total
}

// requireNoFetchesAtRest fails the test if anti-entropy takes skipped values for missed writes.
func (c *serviceCluster) requireNoFetchesAtRest() {
	time.Sleep(clustertest.OrphanRetention + 5*time.Second)
	before := c.syncBytes()
	time.Sleep(time.Minute)
	require.Equal(c.t, before, c.syncBytes(), "anti-entropy keeps fetching")
	for _, n := range c.Running() {
		repair := clustertest.InternalsOf(n).Shards.Stats()
		require.Zero(c.t, repair.Syncing)
		require.Zero(c.t, repair.Pending)
		require.Zero(c.t, repair.Omitted, "a skipped value is no failure")
	}
}

// The survivors of a scale-down copy little more than they can keep, and hit almost as often
// as if they had copied all rows and evicted the excess.
func TestScaleDownCopiesOnlyWhatFits(t *testing.T) {
	const maxBytes, reads = 8 << 20, 30_000
	for _, tc := range []struct {
		members int
		gate    func(testing.TB)
		// loadsWithFullCopy is the share of the reads that load if transfers skip nothing.
		loadsWithFullCopy float64
	}{{10, long.Bulk, 0.396}, {4, long.Test, 0.286}} {
		t.Run(fmt.Sprint(tc.members, " to 3"), func(t *testing.T) {
			tc.gate(t)
			clustertest.Bubble(t, func(t *testing.T) {
				c := newServiceCluster(t, tc.members, 1<<20, withMaxBytes(maxBytes))
				c.writeSessions(0, 1000)
				capacity := rowsIn(tc.members * maxBytes)
				c.getRows(0, rowKeys(capacity, 2*capacity))
				zipf := rand.NewZipf(rand.New(rand.NewPCG(3, 4)), 1.01, 10, uint64(4*capacity))
				draw := func(int) int { return int(zipf.Uint64()) }
				c.read(reads, draw)
				c.requireEvictions()

				var before [3]int64
				for i := range before {
					before[i] = c.Nodes[i].Stats().SyncBytes
				}
				c.scaleDown(3)
				var received float64
				for i := range before {
					received = max(received, float64(c.Nodes[i].Stats().SyncBytes-before[i])/maxBytes)
				}
				loads := float64(c.read(reads, draw)) / reads
				t.Logf("a survivor received %.2f times MaxBytes, and %.1f%% of the reads load", received, 100*loads)
				require.LessOrEqual(t, received, 2.0)
				require.LessOrEqual(t, loads, tc.loadsWithFullCopy+0.02)
				require.Equal(t, len(c.sessions), c.countWithCopies("sessions", c.sessionKeys(), 2))
			})
		})
	}
}

// The leaving members are killed after a grace period, whether or not their rows have moved.
func TestScaleDownThatIsCutShortLosesNoSession(t *testing.T) {
	const maxBytes = 16 << 20
	for _, tc := range []struct {
		members, survivors int
		grace              time.Duration
		gate               func(testing.TB)
	}{
		{10, 3, 10 * time.Second, long.Test},
		{10, 3, 3 * time.Second, long.Test},
		{8, 2, 7 * time.Second, long.Bulk},
	} {
		t.Run(fmt.Sprint(tc.members, " to ", tc.survivors, " in ", tc.grace), func(t *testing.T) {
			tc.gate(t)
			clustertest.Bubble(t, func(t *testing.T) {
				c := newServiceCluster(t, tc.members, 2<<20, withMaxBytes(maxBytes))
				c.writeSessions(0, 2000)
				c.getRows(0, rowKeys(0, rowsIn(tc.members*maxBytes)*5/4))
				c.requireEvictions()

				c.Network.RateAll(slowLinkRate)
				killed := c.startLeaving(tc.survivors, tc.members)(tc.grace)
				t.Logf("%d members were killed", killed)
				c.Network.RateAll(0)
				c.WaitAgree()
				missing, old := c.checkSessions(0)
				require.Zero(t, missing, "lost sessions")
				require.Zero(t, old)
			})
		})
	}
}

// Member 2 replaces the paused member 0, and so has every write. It must keep its temporary
// copies until member 0 has caught up, although it is full, because it gains no shards.
func TestFullTemporaryOwnerKeepsSessionsForReturningMember(t *testing.T) {
	long.Bulk(t)
	const maxBytes = 16 << 20
	// Over the slow link, member 0 may have copied the sessions by the time of the crash.
	for name, tt := range map[string]struct{ isStalled, isDeclaredDead bool }{
		"slow link":        {},
		"stalled transfer": {isStalled: true},
		// The temporary owner syncs all its shards again, but they need no further room.
		"false death": {isStalled: true, isDeclaredDead: true},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newServiceCluster(t, 3, 0, withMaxBytes(maxBytes))
				c.sessionBytes = 900 // The sessions of a temporary owner nearly fill its default reserve.
				capacity := rowsIn(3 * maxBytes)
				c.getRows(0, rowKeys(0, capacity*5/4))
				c.writeSessions(0, 2000)
				c.requireEvictions()

				resumeAt := time.Now().Add(6 * time.Second)
				clustertest.PauseUntilRemoved(c.Cluster)
				c.getRows(1, rowKeys(2*capacity, 3*capacity))
				c.getRows(2, rowKeys(2*capacity, 3*capacity))
				c.writeSessions(1, 2000)
				time.Sleep(time.Until(resumeAt))
				c.Network.RateAll(slowLinkRate)
				resume := func() {}
				if tt.isStalled {
					resume = c.stallRequests(protocol.OpSync, 1, 2)
				}
				c.Resume(0)
				time.Sleep(2 * time.Second)
				if tt.isDeclaredDead {
					clustertest.RefuseRequests(c.Nodes[1], protocol.OpCompare, c.Nodes[2])
					clustertest.InternalsOf(c.Nodes[2]).Shards.DeclaredDead()
				}
				time.Sleep(2 * time.Second)
				c.Kill(1)
				time.Sleep(clustertest.FailureDetectionTime)
				resume()
				c.Network.RateAll(0)
				c.WaitAgree()
				for _, member := range []int{0, 2} {
					missing, old := c.checkSessions(member)
					t.Logf("member %d misses %d sessions", member, missing)
					require.Zero(t, old, "sessions with their old value")
					// Without MinBytes, a full member may evict a few sessions.
					require.Less(t, missing, len(c.sessions)/20)
				}
			})
		})
	}
}
