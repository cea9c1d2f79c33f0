package load

import (
	"context"
	"errors"
	"math"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

func TestRefreshYieldsOnlyToLaterWrites(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		set := func(value string) {
			e := protocol.Entry{Order: version.OfWrite(f.local.HLC.Next()), Value: []byte(value)}
			_, applied, err := f.store.Apply(f.ns, "k", e, store.FromRequest)
			require.NoError(f.t, err)
			require.True(f.t, applied)
		}
		refresh := Request{Policy: protocol.ReadPolicy{Intent: protocol.RefreshNow}}

		// Repair delivers a Clear that is older than the entry.
		set("earlier")
		result := f.getAsync("k", refresh)
		f.InvalidateIf(f.ns, func(string) bool { return true })
		require.Equal(f.t, "k", string((<-result).Entry.Value))

		result = f.getAsync("k", refresh)
		set("later")
		f.Invalidate(f.ns, "k")
		require.Equal(f.t, "later", string((<-result).Entry.Value))
	})
}

func TestLocalLoadRestartsOnlyForLaterTagDeletions(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		const tag = protocol.Tag(1)
		load := f.reg.Load
		f.reg.Load = func(ctx context.Context, key string) protocol.Loaded {
			loaded := load(ctx, key)
			loaded.Tags = protocol.TagsOf(tag)
			return loaded
		}
		deleteTag := func() {
			row := protocol.TagRow{Tag: tag, DeletedAt: f.local.HLC.Next().Time}
			f.store.Tags.Merge([]protocol.TagRow{row})
		}
		request := Request{Mode: Uncached}

		deleteTag()
		first := f.getAsync("k", request)
		deleteTag()
		second := f.getAsync("k", request)
		require.NoError(f.t, (<-first).Err)
		require.NoError(f.t, (<-second).Err)
		require.Equal(f.t, 2, f.callCount(), "only the second request needs another load")
	})
}

// TestRefreshDelegatesAfterStaleTimeout covers a load whose StaleTimeout passes
// before the primary has asked a peer to run it.
func TestRefreshDelegatesAfterStaleTimeout(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		time.Sleep(time.Second)
		f.ns.Registration.Store(nil)
		f.findDelay = time.Second
		asked := 0
		request := func(p protocol.ReadPolicy) Request {
			start := func([]protocol.Delegation) bool { asked++; return true }
			return Request{Policy: p, Delegate: &Delegate{Start: start}}
		}
		policy := protocol.ReadPolicy{Intent: protocol.HaveFallback, StaleTimeout: 100 * time.Millisecond}
		require.ErrorIs(f.t, f.get("k", time.Hour, request(policy)).Err, ErrStaleTimeout)
		require.Zero(f.t, asked, "a request that does not wait may miss the delegation")
		f.get("k", time.Second, request(protocol.ReadPolicy{Intent: protocol.RefreshIfDue}))
		require.Equal(f.t, 1, asked)
	})
}

func TestPeerGetsNoOutdatedResult(t *testing.T) {
	const tag = protocol.Tag(1)
	for name, change := range map[string]func(*fixture){
		"none":  func(*fixture) {},
		"write": func(f *fixture) { f.Invalidate(f.ns, "k") },
		"tag": func(f *fixture) {
			f.store.Tags.Merge([]protocol.TagRow{{Tag: tag, DeletedAt: f.local.HLC.Next().Time}})
		},
	} {
		run(t, 0, sleepFor(time.Second), func(f *fixture) {
			load := f.reg.Load
			f.reg.Load = func(ctx context.Context, key string) protocol.Loaded {
				loaded := load(ctx, key)
				loaded.Tags = protocol.TagsOf(tag)
				return loaded
			}
			waiter := f.getAsync("k", Request{})
			_, ok := f.AwaitForPeer(f.t.Context(), f.ns, "k", 0, func() { change(f) })
			require.Equal(f.t, name == "none", ok, name)
			require.NoError(f.t, (<-waiter).Err)
		})
	}
}

// The peer starts its load after it has answered this node's lookup, but before this node has
// committed to its own load. This node must ask again instead of loading the key.
func TestYieldingNodeAsksPeerAgain(t *testing.T) {
	claim := func(mode protocol.ClaimMode) protocol.ReadPolicy {
		return protocol.ReadPolicy{Claim: protocol.ClaimRequest{Mode: mode, Callers: 1}}
	}
	for name, request := range map[string]Request{
		"Get":           {},
		"GetMany":       {Batch: true},
		"GetOrLoad":     {Policy: claim(protocol.ClaimOrWait)},
		"GetManyOrLoad": {Policy: claim(protocol.ClaimOnly), Batch: true},
	} {
		run(t, 0, sleepFor(0), func(f *fixture) {
			f.findDelay = time.Second / 10
			result := f.getAsync("k", request)
			f.peerKey = "k"
			_, ok := f.AwaitForPeer(f.t.Context(), f.ns, "k", math.MaxUint64, func() {})
			require.False(f.t, ok, name)
			require.Equal(f.t, "from a peer", string((<-result).Entry.Value), name)
			require.Zero(f.t, f.callCount(), name)
		})
	}
}

// A peer whose loads keep failing must neither hold up a batch for long nor split it.
func TestYieldingEnds(t *testing.T) {
	run(t, 0, sleepFor(0), func(f *fixture) {
		f.findDelay = time.Second / 10
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { f.Load(f.t.Context(), f.ns, []string{"k", "other"}, Request{Batch: true}) })
		for range 10 {
			time.Sleep(30 * time.Millisecond)
			f.AwaitForPeer(f.t.Context(), f.ns, "k", math.MaxUint64, func() {})
		}
		require.Equal(f.t, 1, f.callCount())
		require.Equal(f.t, []string{"k", "other"}, f.calls[0])
	})
}

// The store has a removal of the key, but has yet to invalidate the running load.
func TestRequestJoinsNoLoadThatPredatesStoredRemoval(t *testing.T) {
	for name, tc := range map[string]struct {
		store func(*fixture)
		loads int
	}{
		"Delete": {loads: 2, store: func(f *fixture) {
			e := protocol.Entry{Order: version.OfWrite(f.local.HLC.Next()), Flags: protocol.FlagTombstone}
			f.store.Apply(f.ns, "k", e, store.FromRequest)
		}},
		"Clear": {loads: 2, store: func(f *fixture) {
			f.store.Clear(f.ns, ring.ShardOf(f.ns.Keyspace, "k"), f.local.HLC.Next())
		}},
		"eviction of another key": {loads: 1, store: func(f *fixture) {
			var watermarks version.Watermarks
			watermarks.All = f.local.HLC.Next()
			f.store.MergeGCWatermarks(ring.ShardOf(f.ns.Keyspace, "k"), watermarks)
		}},
	} {
		run(t, 0, sleepFor(time.Second), func(f *fixture) {
			results := []<-chan Result{f.getAsync("k", Request{})}
			tc.store(f)
			results = append(results, f.getAsync("k", Request{}), f.getAsync("k", Request{}))
			for _, r := range results {
				require.NoError(f.t, (<-r).Err, name)
			}
			require.Equal(f.t, tc.loads, f.callCount(), name)
		})
	}
}

// The requests that arrive during a local load share the next load, unless the load fails.
func TestLaterRequestsShareNextLocalLoad(t *testing.T) {
	for failure, loads := range map[error]int{nil: 2, errors.New("no connection"): 1} {
		run(t, 0, sleepFor(time.Second), func(f *fixture) {
			load := f.reg.Load
			f.reg.Load = func(ctx context.Context, key string) protocol.Loaded {
				loaded := load(ctx, key)
				loaded.Err = failure
				return loaded
			}
			var results []<-chan Result
			for range 50 {
				results = append(results, f.getAsync("k", Request{Mode: Uncached}))
			}
			for _, r := range results {
				require.ErrorIs(f.t, (<-r).Err, failure)
			}
			require.Equal(f.t, loads, f.callCount())
		})
	}
}
