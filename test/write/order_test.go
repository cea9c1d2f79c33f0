package write

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A writeOp records one write to a key and its outcome, as seen by the caller.
type writeOp struct {
	value       string // value written, or "" for a delete
	conditional bool   // whether the write requires the current value to equal expected
	expected    string // required current value, or "" if the key must be absent
	conflict    bool   // whether the write failed with ErrConflict
}

// writeModel is the porcupine model of a single key. Each write takes effect
// exactly once, at some point between its call and its return, and reports a
// conflict only if its condition is false at that point.
var writeModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, _, output any) (bool, any) {
		op := output.(writeOp)
		holds := !op.conditional || state == op.expected
		switch {
		case op.conflict:
			return !holds, state
		default:
			return holds, op.value
		}
	},
	DescribeOperation: func(_, output any) string { return fmt.Sprintf("%+v", output) },
}

// A writeHistory records the writes to a set of keys. It is safe for concurrent
// use.
type writeHistory struct {
	clock atomic.Int64

	mu    sync.Mutex
	byKey map[string][]porcupine.Operation // guarded by mu
}

// record runs call and adds op to the history of each key. It returns the
// call's error, unless that error is ErrConflict.
func (h *writeHistory) record(client int, op *writeOp, keys []string, call func() error) error {
	start := h.clock.Add(1)
	err := call()
	ended := h.clock.Add(1)
	op.conflict = errors.Is(err, peercache.ErrConflict)
	if err != nil && !op.conflict {
		return err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, key := range keys {
		h.byKey[key] = append(
			h.byKey[key],
			porcupine.Operation{ClientId: client, Call: start, Output: *op, Return: ended},
		)
	}
	return nil
}

// requireLinearizable fails the test if the history of any key is not
// linearizable.
func (h *writeHistory) requireLinearizable(t *testing.T) {
	t.Helper()
	for key, ops := range h.byKey {
		result, info := porcupine.CheckOperationsVerbose(writeModel, ops, time.Minute)
		if result == porcupine.Ok {
			continue
		}
		longest := 0
		for _, p := range info.PartialLinearizations() {
			for _, order := range p {
				longest = max(longest, len(order))
			}
		}
		require.Failf(
			t,
			"history is not linearizable",
			"key %s: %s, linearized %d of %d writes",
			key,
			result,
			longest,
			len(ops),
		)
	}
}

// A writeMix holds the relative frequency of each kind of write.
type writeMix struct{ set, remove, clear, ifAbsent, ifVersion, update, many int }

// runWriteClient makes the given number of random writes to keys and records
// them in h.
func runWriteClient(
	t *testing.T,
	h *writeHistory,
	cache *peercache.Cache[string],
	client, calls int,
	mix writeMix,
	keys []string,
	random *rand.Rand,
) {
	ctx := t.Context()
	weights := []int{mix.set, mix.remove, mix.clear, mix.ifAbsent, mix.ifVersion, mix.update, mix.many}
	total := 0
	for _, w := range weights {
		total += w
	}
	for i := range calls {
		key := keys[random.IntN(len(keys))]
		value := fmt.Sprintf("c%d.%d", client, i)
		one := []string{key}
		kind := 0
		at := random.IntN(total)
		for ; at >= weights[kind]; kind++ {
			at -= weights[kind]
		}
		var err error
		switch kind {
		case 0:
			ttl := time.Duration(random.IntN(2)) * time.Hour
			err = h.record(
				client,
				&writeOp{value: value},
				one,
				func() error { return cache.Set(ctx, key, value, peercache.WithTTL(ttl)) },
			)
		case 1:
			err = h.record(client, &writeOp{}, one, func() error { return cache.Delete(ctx, key) })
		case 2:
			err = h.record(client, &writeOp{}, keys, func() error { return cache.Clear(ctx) })
		case 3:
			opt := []peercache.SetOption{peercache.IfAbsent(), peercache.IfVersion(peercache.Version{})}[random.IntN(2)]
			err = h.record(
				client,
				&writeOp{value: value, conditional: true},
				one,
				func() error { return cache.Set(ctx, key, value, opt) },
			)
		case 4:
			old, _, lookErr := cache.LookupEntry(ctx, key)
			if err = lookErr; err == nil {
				op := writeOp{value: value, conditional: true, expected: old.Value}
				err = h.record(
					client,
					&op,
					one,
					func() error { return cache.Set(ctx, key, value, peercache.IfVersion(old.Version)) },
				)
			}
		case 5:
			var op writeOp
			err = h.record(client, &op, one, func() error {
				return clustertest.Err(cache.Update(ctx, key, func(old string, _ bool) (string, error) {
					op = writeOp{value: value, conditional: true, expected: old}
					return value, nil
				}))
			})
		case 6:
			err = recordSetMany(t, h, cache, client, value, keys)
		}
		if err != nil {
			t.Errorf("client %d, call %d of kind %d: %v", client, i, kind, err)
			return
		}
	}
}

// recordSetMany calls SetMany with IfAbsent for all keys and records the
// outcome for each key in h.
func recordSetMany(
	t *testing.T,
	h *writeHistory,
	cache *peercache.Cache[string],
	client int,
	value string,
	keys []string,
) error {
	start := h.clock.Add(1)
	values := make(map[string]string)
	for _, key := range keys {
		values[key] = value
	}
	err := cache.SetMany(t.Context(), values, peercache.IfAbsent())
	ended := h.clock.Add(1)
	failed, _ := errors.AsType[*peercache.KeysError](err)
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, key := range keys {
		op := writeOp{value: value, conditional: true}
		if failed != nil && failed.Errs[key] != nil {
			op.conflict = errors.Is(failed.Errs[key], peercache.ErrConflict)
			if !op.conflict {
				return failed.Errs[key]
			}
		}
		h.byKey[key] = append(
			h.byKey[key],
			porcupine.Operation{ClientId: client, Call: start, Output: op, Return: ended},
		)
	}
	return nil
}

// TestWritesAreLinearizableInStableCluster checks that the writes to a key,
// including conditional writes that fail, are linearizable as long as there are
// no failures or membership changes.
func TestWritesAreLinearizableInStableCluster(t *testing.T) {
	long.Medium(t)
	seeds := uint64(4)
	if !long.FullScale() {
		seeds = 1
	}
	for name, mix := range map[string]writeMix{
		"absent and deleted": {remove: 4, ifAbsent: 3},
		"absent and cleared": {remove: 1, clear: 1, ifAbsent: 6},
		"all":                {set: 2, remove: 4, clear: 1, ifAbsent: 4, ifVersion: 4, update: 3, many: 2},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range seeds {
				t.Run(fmt.Sprint(seed), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						c := peercachetest.NewCluster(t, 4)
						c.Network.JitterAll(2*time.Millisecond, seed)
						all := clustertest.NewCaches(t, c, peercache.Options[string]{})
						keys := []string{"a", "b", "c"}
						h := &writeHistory{byKey: make(map[string][]porcupine.Operation)}
						var clients sync.WaitGroup
						for i := range 8 {
							random := rand.New(rand.NewPCG(seed, uint64(i)))
							clients.Go(func() { runWriteClient(t, h, all[i%4], i, 60, mix, keys, random) })
						}
						clients.Wait()
						h.requireLinearizable(t)
					})
				})
			}
		})
	}
}
