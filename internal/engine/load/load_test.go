package load

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/near"
	"github.com/peercache/peercache/internal/state/store"
)

const timeout = 10 * time.Second

// A fixture is a Loader with one cache and a fake cluster.
type fixture struct {
	*Loader
	t   *testing.T
	ns  *store.Namespace
	reg *store.Registration

	mu         sync.Mutex
	calls      [][]string // the keys of each loader call
	replicated []string
	peerKey    string        // key that another owner already has
	findDelay  time.Duration // duration of FindBeforeLoad
	loadingKey string        // key for which another member always reports a load that returns no value
	isSyncing  bool
}

func (f *fixture) Synced(int) bool { return !f.isSyncing }

func (*fixture) NeedsQuery(*store.Namespace, string) bool { return true }

func (f *fixture) FindBeforeLoad(
	ctx context.Context, _ *store.Namespace, key string, onLoading func(),
) (protocol.Entry, bool) {
	if key == f.loadingKey {
		onLoading()
	}
	found := key == f.peerKey
	task.Sleep(ctx, f.findDelay)
	return protocol.Entry{Value: []byte("from a peer")}, found
}

func (f *fixture) ReplicateFills(_ *store.Namespace, fills []Fill) func() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, fill := range fills {
		f.replicated = append(f.replicated, fill.Key)
	}
	return nil
}

func (*fixture) ConfirmFill(context.Context, *store.Namespace, string, protocol.Entry) error {
	return nil
}

func (*fixture) CheckValueLen(int) error { return nil }
func (*fixture) Size() int64             { return 1 << 20 }
func (*fixture) AddOverhead(int64)       {}

// run runs test against a fixture whose loader calls work and then returns the
// key as the value.
func run(t *testing.T, maxLoads int, work func(context.Context), test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		member := local.New(
			local.Options{Name: "test", Clock: clock.NewSystem(), Interval: time.Second, Timeout: 3 * time.Second},
		)
		f := &fixture{t: t}
		st := store.New(store.Options{
			Self: member.Incarnation, MaxBytes: 1 << 20, Now: member.Clock.Elapsed, Clock: member.HLC,
			AddOverhead: func(int64) {},
			NodeLimit:   func() protocol.MemoryLimit { return protocol.MemoryLimit{Bytes: 1 << 20} },
		})
		f.Loader = New(member, st, f, f, Options{})
		many := func(ctx context.Context, keys []string) map[string]protocol.Loaded {
			f.mu.Lock()
			f.calls = append(f.calls, keys)
			f.mu.Unlock()
			work(ctx)
			loaded := make(map[string]protocol.Loaded)
			for _, key := range keys {
				loaded[key] = protocol.Loaded{Value: []byte(key), Err: ctx.Err()}
			}
			return loaded
		}
		one := func(ctx context.Context, key string) protocol.Loaded { return many(ctx, []string{key})[key] }
		f.reg = &store.Registration{
			Load: one, LoadMany: many, MaxBatchKeys: 3, Timeout: timeout,
			LoadSlots: task.NewSemaphore(maxLoads),
			Ctx:       member.Ctx,
			Near:      near.New(near.Config{Items: near.ItemsOf[string]()}),
		}
		require.NoError(
			t,
			st.Namespaces.Register("cache", func(ns *store.Namespace) *store.Registration { f.ns = ns; return f.reg }),
		)
		test(f)
		synctest.Sleep(time.Hour)
		require.Zero(t, f.InFlight())
		require.Empty(t, f.Loader.calls.byKey)
		member.Tasks.Close()
		member.Tasks.Wait()
	})
}

func sleepFor(d time.Duration) func(context.Context) {
	return func(ctx context.Context) { task.Sleep(ctx, d) }
}

func ignoresContextFor(d time.Duration) func(context.Context) {
	return func(context.Context) { time.Sleep(d) }
}

// get loads one key with the given timeout.
func (f *fixture) get(key string, within time.Duration, req Request) Result {
	ctx, cancel := context.WithTimeout(f.t.Context(), within)
	defer cancel()
	return f.Load(ctx, f.ns, []string{key}, req)[0]
}

// getAsync calls get in a new goroutine and returns once that goroutine is
// blocked.
func (f *fixture) getAsync(key string, req Request) <-chan Result {
	result := make(chan Result, 1)
	go func() { result <- f.get(key, time.Hour, req) }()
	synctest.Wait()
	return result
}

func (f *fixture) callCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.calls)
}

func (f *fixture) isStored(key string) bool {
	_, ok := f.store.Peek(f.ns, key)
	return ok
}

func TestBatchSharesFlightsAndChecksEveryKey(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		f.peerKey = "b"
		single := f.getAsync("a", Request{})
		keys := []string{"a", "b", "c", "d", "c", "e", "f"}
		for i, r := range f.Load(f.t.Context(), f.ns, keys, Request{Batch: true}) {
			require.NoError(f.t, r.Err)
			require.Equal(f.t, keys[i] != "b", r.Loaded != nil)
		}
		require.Equal(f.t, "a", string((<-single).Entry.Value))
		require.ElementsMatch(f.t, [][]string{{"a"}, {"c", "d", "e"}, {"f"}}, f.calls)
		require.ElementsMatch(f.t, []string{"a", "c", "d", "e", "f"}, f.replicated)
	})
}

func TestOnlyOwnerLoadsAreStored(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		for _, mode := range []Mode{Owner, Uncached} {
			key := fmt.Sprint(mode)
			require.NoError(f.t, f.get(key, timeout, Request{Mode: mode}).Err)
			require.Equal(f.t, mode == Owner, f.isStored(key))
		}
	})
}

func TestStartedLoadContinuesAndQueuedLoadIsDropped(t *testing.T) {
	run(t, 1, sleepFor(5*time.Second), func(f *fixture) {
		require.ErrorIs(f.t, f.get("started", time.Second, Request{}).Err, context.DeadlineExceeded)
		require.ErrorIs(f.t, f.get("queued", time.Second, Request{}).Err, protocol.ErrLoadQueued)
		time.Sleep(timeout)
		require.True(f.t, f.isStored("started"))
		require.Equal(f.t, [][]string{{"started"}}, f.calls)
	})
}

func TestQueuedLoadIsShedWhenItCannotFinishInTime(t *testing.T) {
	run(t, 1, sleepFor(time.Second), func(f *fixture) {
		require.NoError(f.t, f.get("first", timeout, Request{}).Err)
		require.Error(f.t, f.get("running", time.Millisecond, Request{}).Err)
		require.ErrorIs(f.t, f.get("late", 1500*time.Millisecond, Request{}).Err, protocol.ErrLoadQueued)
		time.Sleep(timeout)
		require.Equal(f.t, 2, f.callCount(), "the late load must not start")
	})
}

func TestFrequentInvalidationsDoNotStarveAWaiter(t *testing.T) {
	run(t, 0, sleepFor(100*time.Millisecond), func(f *fixture) {
		result := f.getAsync("k", Request{})
		for range 20 {
			time.Sleep(30 * time.Millisecond)
			f.Invalidate(f.ns, "k")
		}
		require.Len(f.t, result, 1)
		require.Equal(f.t, "k", string((<-result).Entry.Value))
		require.False(f.t, f.isStored("k"))
		require.Equal(f.t, 1, f.callCount())
	})
}

func TestInvalidatingOneKeyKeepsItsBatchRunning(t *testing.T) {
	run(t, 0, sleepFor(time.Second), func(f *fixture) {
		time.AfterFunc(time.Second/2, func() { f.InvalidateIf(f.ns, func(key string) bool { return key == "b" }) })
		results := f.Load(f.t.Context(), f.ns, []string{"a", "b"}, Request{Batch: true})
		require.False(f.t, slices.ContainsFunc(results, func(r Result) bool { return r.Err != nil }))
		require.Equal(f.t, [][]string{{"a", "b"}}, f.calls)
		require.True(f.t, f.isStored("a"))
		require.False(f.t, f.isStored("b"))
	})
}

func TestCallsPerKeyAreBounded(t *testing.T) {
	run(t, 0, ignoresContextFor(5*time.Second), func(f *fixture) {
		for range 100 {
			f.get("k", 10*time.Millisecond, Request{})
			f.Invalidate(f.ns, "k")
		}
		require.Equal(f.t, maxCallsPerKey, f.callCount())
	})
}

func TestHangingLoaderIsRetriedWithBackoff(t *testing.T) {
	run(t, 0, ignoresContextFor(10*time.Minute), func(f *fixture) {
		for start := time.Now(); time.Since(start) < 3*time.Minute; {
			require.ErrorIs(f.t, f.get("k", time.Hour, Request{}).Err, protocol.ErrLoad)
		}
		// Calls start at 0, 10, 30, 70 and 130 seconds.
		require.Equal(f.t, 5, f.callCount())
	})
}

func TestDelegateDeliversAfterItsRequestHasEnded(t *testing.T) {
	run(t, 0, nil, func(f *fixture) {
		f.reg.Load = nil
		require.Equal(f.t, ErrNoLoader, f.get("k", time.Second, Request{}).Err)

		var id uint64
		peer := Request{Delegate: &Delegate{Member: 7, Start: func(loads []protocol.Delegation) bool {
			id = loads[0].Flight
			return true
		}}}
		deliver := func(key string) {
			result := protocol.ReportedLoad{Key: key, LoadID: id, Loaded: protocol.Loaded{Value: []byte("v")}}
			f.HandleReport(f.ns, 7, &protocol.LoadReport{Results: []protocol.ReportedLoad{result}})
		}
		require.ErrorIs(f.t, f.get("k", time.Second, peer).Err, context.DeadlineExceeded)
		deliver("k")
		require.True(f.t, f.isStored("k"))

		f.get("deleted", time.Second, peer)
		f.Invalidate(f.ns, "deleted")
		deliver("deleted")
		require.False(f.t, f.isStored("deleted"))

		f.get("never delivered", time.Second, peer)
	})
}

func (f *fixture) PendingAbsences(*store.Namespace, []Fill) func() { return nil }

// storeUnconfirmed stores a value in a syncing shard. The other owners do not confirm the value.
func (f *fixture) storeUnconfirmed(key string) {
	f.isSyncing = true
	f.findDelay = 100 * time.Millisecond
	written := protocol.Entry{Value: []byte("unconfirmed")}
	written.Order.Write = f.local.HLC.Next()
	_, _, err := f.store.Apply(f.ns, key, written, store.FromPeer)
	require.NoError(f.t, err)
}

func TestUnconfirmedValueIsNeitherServedNorReplaced(t *testing.T) {
	for _, keys := range [][]string{{"k"}, {"k", "other"}} {
		run(t, 0, sleepFor(time.Second), func(f *fixture) {
			f.storeUnconfirmed("k")
			r := f.Load(f.t.Context(), f.ns, keys, Request{Batch: len(keys) > 1})[0]
			require.NoError(f.t, r.Err)
			require.Equal(f.t, "k", string(r.Entry.Value))
			stored, _ := f.store.Peek(f.ns, "k")
			require.Equal(f.t, "unconfirmed", string(stored.Value))
		})
	}
}

// An unconfirmed value cannot be served, so the second caller keeps waiting for the first load.
func TestUnconfirmedValueEndsNoClaim(t *testing.T) {
	run(t, 0, sleepFor(0), func(f *fixture) {
		f.storeUnconfirmed("k")
		claimFrom := func(node uint64) <-chan Result {
			claim := protocol.ClaimRequest{Mode: protocol.ClaimOrWait, Callers: 1, Node: node}
			return f.getAsync("k", Request{Policy: protocol.ReadPolicy{Claim: claim}})
		}
		first := claimFrom(1)
		second := claimFrom(2)
		require.NotNil(f.t, (<-first).Claim)
		time.Sleep(2 * KeepaliveInterval)
		require.Empty(f.t, second)
	})
}

// A batch loads a key itself if another member's loads of that key keep failing.
func TestDetachingEnds(t *testing.T) {
	run(t, 0, sleepFor(0), func(f *fixture) {
		f.loadingKey = "k"
		f.findDelay = time.Second / 10
		// The key is listed twice, so that the retry is a batch too.
		r := f.Load(f.t.Context(), f.ns, []string{"k", "k"}, Request{Batch: true})[0]
		require.NoError(f.t, r.Err)
		require.Equal(f.t, "k", string(r.Entry.Value))
	})
	run(t, 0, sleepFor(0), func(f *fixture) {
		f.loadingKey = "k"
		f.findDelay = time.Second / 10
		policy := protocol.ReadPolicy{
			MaxLoadAge: time.Second,
			Claim:      protocol.ClaimRequest{Mode: protocol.ClaimOnly, Callers: 1},
		}
		require.True(f.t, f.get("k", time.Hour, Request{Policy: policy}).Unclaimed)
		time.Sleep(policy.MaxLoadAge)
		policy.Claim.Waited = policy.MaxLoadAge
		require.NotNil(f.t, f.get("k", time.Hour, Request{Policy: policy}).Claim)
	})
}

// A flight that outlived its callers would delay Drain while the other member's load hangs.
func TestDetachedFlightEndsWithItsCallers(t *testing.T) {
	run(t, 0, sleepFor(0), func(f *fixture) {
		f.loadingKey = "k"
		f.findDelay = time.Minute
		ctx, cancel := context.WithTimeout(f.t.Context(), time.Second/10)
		defer cancel()
		f.Load(ctx, f.ns, []string{"k", "other"}, Request{Batch: true})
		require.Zero(f.t, f.InFlight())
	})
}
