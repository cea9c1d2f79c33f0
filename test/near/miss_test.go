package near

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests the cost of a miss.

func loadOwnRow(context.Context) (string, error) { return "row", nil }

func TestMissTakesTwoRoundTrips(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.sibling)
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		f.Network.DelayAll(time.Millisecond)
		start := time.Now()
		require.NoError(t, clustertest.Err(f.caches[holder].GetOrLoad(t.Context(), f.key, loadOwnRow)))
		require.Less(t, time.Since(start), 5*time.Millisecond)
		require.True(t, f.finds(grantor))
		require.Equal(t, peercache.SourceNear, f.read(holder, f.key, "row"))
	})
}

func TestFirstClaimNeedsNoHandler(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		n := f.internals(grantor)
		get := protocol.Get{Mode: protocol.GetLoad, Cache: f.caches[grantor].Name(), Key: f.key}
		get.Policy.Claim = protocol.ClaimRequest{Mode: protocol.ClaimOrWait, ID: 1, Node: 1, Callers: 1}
		req := mux.Request{Op: protocol.OpGet, Body: get.Append(nil)}
		_, ok := n.Reader.GetFast(1, &req)
		require.False(t, ok, "the views differ")

		req.Fields.Digest = n.Peers.View.Load().Digest
		reply, _ := n.Reader.GetFast(1, &req)
		require.EqualValues(t, protocol.ReplyClaimed, reply.Code)
		_, ok = n.Reader.GetFast(1, &req)
		require.False(t, ok, "the key is claimed")
	})
}

// The report waits for a slow member to drop its near copy of the key's absence.
func TestWaitingReportDoesNotBlockItsConnection(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		caller := clustertest.NewCache(t, f.StartClient(), options{})
		readSibling := func() {
			_, _, err := caller.Lookup(t.Context(), f.sibling)
			assert.NoError(t, err)
		}
		readSibling()
		f.holdAbsence()
		f.delay(grantor, holder, 30*time.Millisecond)
		time.AfterFunc(time.Millisecond, func() {
			start := time.Now()
			readSibling()
			assert.Less(t, time.Since(start), time.Millisecond)
		})
		start := time.Now()
		require.NoError(t, clustertest.Err(caller.GetOrLoad(t.Context(), f.key, loadOwnRow)))
		require.GreaterOrEqual(t, time.Since(start), 30*time.Millisecond)
		require.True(t, f.finds(holder))
	})
}

func TestReloadAfterExpirySendsNoInvalidation(t *testing.T) {
	long.Medium(t)
	for _, staleIfError := range []time.Duration{0, time.Hour} {
		t.Run(staleIfError.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{TTL: time.Second, StaleIfError: staleIfError})
				f.set(grantor, f.key, "old")
				f.hold("old", f.key)
				time.Sleep(1200 * time.Millisecond)
				f.delay(grantor, holder, 5*time.Millisecond)
				require.NoError(t, clustertest.Err(f.caches[grantor].GetOrLoad(t.Context(), f.key, loadOwnRow)))
				require.NoError(t, f.internals(grantor).NearLeases.Flush(f.within(time.Millisecond)))
				f.hold("row", f.key)
				f.set(grantor, f.key, "new")
				f.read(holder, f.key, "new")
			})
		})
	}
}

// Member 3 has no loader, so it delegates its loads.
func TestOversizedLoadedValueIsReturnedEverywhere(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		value := strings.Repeat("x", 30<<20)
		opts := options{Load: func(context.Context, string) (string, error) { return value, nil }}
		c := peercachetest.NewCluster(t, 4)
		for _, node := range c.Nodes[:3] {
			cache := clustertest.NewCache(t, node, opts)
			for _, key := range []string{clustertest.KeyOf(c, 0, 1), clustertest.KeyOf(c, 3, 1)} {
				got, err := cache.Get(t.Context(), key)
				require.NoError(t, err)
				require.Equal(t, len(value), len(got))
				values, err := cache.GetMany(t.Context(), []string{key})
				require.NoError(t, err)
				require.Equal(t, len(value), len(values[key]))
				_, found, err := cache.Lookup(t.Context(), key)
				require.NoError(t, err)
				require.False(t, found)
			}
		}
	})
}

func TestHolderWithASlowClockSeesTheReload(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{TTL: 20 * time.Second})
		f.Network.Host(f.Host(holder)).SetRate(0.98)
		f.set(grantor, f.key, "old")
		for range 199 {
			f.read(holder, f.key, "old")
			time.Sleep(100 * time.Millisecond)
		}
		time.Sleep(200 * time.Millisecond)
		require.NoError(t, clustertest.Err(f.caches[grantor].GetOrLoad(t.Context(), f.key, loadOwnRow)))
		f.read(holder, f.key, "row")
	})
}
