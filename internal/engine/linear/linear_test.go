package linear

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/grouptest"
	"github.com/peercache/peercache/internal/testing/long"
)

var (
	firstSeed = flag.Uint64("linear.first", 1, "first seed for TestHistories")
	seeds     = flag.Int("linear.seeds", 20, "number of seeds for TestHistories")
)

// A testCluster is a simulated cluster with one Caches per member.
type testCluster struct {
	*grouptest.Cluster
	mu sync.Mutex
	of map[*grouptest.Member]*Caches // guarded by mu

	// delay, if set, returns the extra latency of each request.
	delay atomic.Pointer[func(from, to uint64, op uint8) time.Duration]
	// onRequest, if set, is called before each request is sent.
	onRequest atomic.Pointer[func(mux.Request)]
	// hedgeDelay, if set, overrides the default hedge delay of 5 ms.
	hedgeDelay atomic.Pointer[func(asked time.Time) time.Duration]
	// neverSilent makes members keep sending data while they delay their responses.
	neverSilent atomic.Bool
}

// random returns the Caches of a random live member.
func (cs *testCluster) random(r *rand.Rand) *Caches {
	living := cs.Alive()
	cs.mu.Lock()
	defer cs.mu.Unlock()
	return cs.of[living[r.IntN(len(living))]]
}

// kill kills the member that l belongs to and removes it from all views.
func (cs *testCluster) kill(l *Caches) {
	for _, m := range cs.Alive() {
		if m.Incarnation == l.Incarnation {
			cs.Kill(m)
		}
	}
	cs.UpdateViews()
}

func newTestCluster(t *testing.T, members int, change ...func(*grouptest.Cluster)) *testCluster {
	cs := &testCluster{Cluster: grouptest.New(t, 0), of: make(map[*grouptest.Member]*Caches)}
	for _, f := range change {
		f(cs.Cluster)
	}
	cs.OnCreate = func(m *grouptest.Member) {
		l := New(m.Member, Config{
			Call: func(ctx context.Context, to ring.Member, req mux.Request, wait peer.Wait) (mux.Reply, error) {
				timeout := wait.Silence
				if cs.neverSilent.Load() {
					timeout = wait.Limit
				}
				ctx, cancel := context.WithTimeout(ctx, timeout)
				defer cancel()
				if onRequest := cs.onRequest.Load(); onRequest != nil {
					(*onRequest)(req)
				}
				if delay := cs.delay.Load(); delay != nil {
					task.Sleep(ctx, (*delay)(m.Incarnation, to.Incarnation, req.Op))
				}
				return cs.Call(ctx, m, to, req)
			},
			HedgeDelay: func(_ ring.Member, asked time.Time) time.Duration {
				if overdue := cs.hedgeDelay.Load(); overdue != nil {
					return (*overdue)(asked)
				}
				return max(5*time.Millisecond-time.Since(asked), 0)
			},
			Capacity:           func() int64 { return 1 << 20 },
			CacheLimit:         func(string) int64 { return 0 },
			AvailableBytes:     func() int64 { return 0 },
			AvailableEvictions: func() (count, size int64) { return 0, 0 },
			OnUsageChange:      func(int64) {},
			Healthy:            func(ring.Member) bool { return true },
			OnInvalidate:       func(protocol.CacheKey) {},
			OnInvalidateAll:    func() {},
			Timeout:            5 * time.Second,
		})
		l.Group = m.Group
		m.OnAdopt, m.OnDiscard, m.Serve = l.Adopt, l.DropAll, l.Serve
		m.Progress = l.Progress
		cs.mu.Lock()
		cs.of[m] = l
		cs.mu.Unlock()
		m.Go(l.Run)
	}
	for range members {
		cs.Start(&grouptest.Member{})
	}
	cs.Await(10*time.Second, "all members have leases", grouptest.HaveLeases(cs.Members...))
	return cs
}

func set(key, value string) *protocol.LinearWrite {
	return &protocol.LinearWrite{
		LinearEntry: protocol.LinearEntry{CacheKey: protocol.CacheKey{Cache: "c", Key: key}, Value: []byte(value)},
	}
}

func del(key string) *protocol.LinearWrite {
	q := set(key, "")
	q.Flags = protocol.FlagTombstone
	return q
}

func TestSetAndGet(t *testing.T) {
	for _, members := range []int{1, 2, 5} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				cs := newTestCluster(t, members)
				for i := range 20 {
					key := fmt.Sprint(i)
					m := cs.of[cs.Members[i%members]]
					v, err := m.Change(ctx, set(key, "1"))
					require.NoError(t, err)
					for _, other := range cs.of {
						c, err := other.Get(ctx, protocol.CacheKey{Cache: "c", Key: key}, nil)
						require.NoError(t, err)
						require.True(t, c.Found)
						require.Equal(t, "1", string(c.Value))
						require.Equal(t, v.Version, c.Stamp.Version)
					}
					conflict := set(key, "2")
					conflict.Cond = true
					_, err = m.Change(ctx, conflict)
					require.ErrorIs(t, err, protocol.ErrConflict)
					conflict.OpID, conflict.Base = 0, v.Version
					_, err = m.Change(ctx, conflict)
					require.NoError(t, err)
					_, err = m.Change(ctx, del(key))
					require.NoError(t, err)
					c, err := m.Get(ctx, protocol.CacheKey{Cache: "c", Key: key}, nil)
					require.NoError(t, err)
					require.False(t, c.Found)
				}
				time.Sleep(tombstoneTTL + 10*time.Second)
				for _, l := range cs.of {
					require.Zero(t, l.Bytes())
				}
			})
		})
	}
}

// An op is the input of one client operation in a history.
type op struct {
	kind     string // "get", "set", "delete" or "swap"
	key      string
	old, new string // value expected by a swap, and value written by a set or swap
}

type result struct {
	value   string // value returned by a get, or "" if the key was absent
	failed  bool   // whether a swap failed with a conflict
	instant bool   // whether the call returned in zero virtual time
	unknown bool   // whether the outcome is unknown; a write may still take effect
}

// register is the sequential specification of a key: a register that holds a
// value or is empty.
var register = (&porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) (parts [][]porcupine.Operation) {
		by := make(map[string][]porcupine.Operation)
		for _, o := range history {
			by[o.Input.(op).key] = append(by[o.Input.(op).key], o)
		}
		for _, part := range by {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() []any { return []any{""} },
	Step: func(state, input, output any) []any {
		is, in, out := state.(string), input.(op), output.(result)
		next := is
		switch in.kind {
		case "get":
			if !out.unknown && out.value != is {
				return nil
			}
			return []any{is}
		case "set", "delete":
			next = in.new
		case "swap":
			if !out.unknown && out.failed != (is != in.old) {
				return nil
			}
			if is == in.old {
				next = in.new
			}
		}
		if out.unknown {
			return []any{is, next}
		}
		return []any{next}
	},
	Equal:             func(a, b any) bool { return a == b },
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %+v", input, output) },
}).ToModel()

// TestHistories runs concurrent clients while members are killed, partitioned
// and started, and checks that the resulting history is linearizable.
func TestHistories(t *testing.T) {
	if !long.FullScale() {
		*seeds = min(*seeds, 2)
	}
	for seed := *firstSeed; seed < *firstSeed+uint64(*seeds); seed++ {
		var ops []porcupine.Operation
		var events strings.Builder
		synctest.Test(t, func(t *testing.T) { ops = runHistory(t, seed, &events) })
		if what := findViolation(ops); what != "" || t.Failed() {
			t.Fatalf(
				"go test ./internal/engine/linear -run TestHistories -linear.seeds=1 -linear.first=%d\n%s%s",
				seed,
				&events,
				what,
			)
		}
	}
}

// checkTimeout bounds one linearizability check of a key's history, which
// usually takes a few milliseconds.
const checkTimeout = 10 * time.Second

// check searches for a linearization of one key's history. With many writes of
// unknown outcome the search can take hours, so check first assumes that some
// of them never took effect. A linearization found that way is also valid for
// the full history.
func check(history []porcupine.Operation) porcupine.CheckResult {
	seen := make(map[string]bool)
	for _, o := range history {
		seen[o.Input.(op).old], seen[o.Output.(result).value] = true, true
	}
	delete(seen, "")
	for _, keeps := range []func(result) bool{
		func(result) bool { return false },
		func(out result) bool { return !out.instant },
	} {
		fewer := slices.DeleteFunc(slices.Clone(history), func(o porcupine.Operation) bool {
			out := o.Output.(result)
			return out.unknown && !seen[o.Input.(op).new] && !keeps(out)
		})
		if porcupine.CheckOperationsTimeout(register, fewer, checkTimeout) == porcupine.Ok {
			return porcupine.Ok
		}
	}
	return porcupine.CheckOperationsTimeout(register, history, checkTimeout)
}

// findViolation describes the first operation that violates linearizability,
// together with the operations leading up to it. It returns "" if the history
// is linearizable.
func findViolation(ops []porcupine.Operation) string {
	for _, part := range register.Partition(ops) {
		switch check(part) {
		case porcupine.Ok:
			continue
		case porcupine.Unknown:
			return fmt.Sprintf("no linearization of %d calls found within %v", len(part), checkTimeout)
		}
		slices.SortFunc(part, func(a, b porcupine.Operation) int { return cmp.Compare(a.Return, b.Return) })
		end, _ := slices.BinarySearchFunc(part, true, func(o porcupine.Operation, _ bool) int {
			prefix := slices.DeleteFunc(
				slices.Clone(part),
				func(p porcupine.Operation) bool { return p.Call > o.Return },
			)
			// Operations that had not returned yet may have any outcome.
			for i := range prefix {
				if out := prefix[i].Output.(result); prefix[i].Return > o.Return {
					out.unknown = true
					prefix[i].Output, prefix[i].Return = out, math.MaxInt64
				}
			}
			if porcupine.CheckOperationsTimeout(register, prefix, checkTimeout) == porcupine.Illegal {
				return 0
			}
			return -1
		})
		last := part[min(end, len(part)-1)].Return
		var b strings.Builder
		for _, o := range part {
			if o.Return > last-2e9 && o.Call <= last || o.Return == math.MaxInt64 && o.Call <= last {
				fmt.Fprintf(
					&b,
					"%9.4f %9.4f client %d %+v %+v\n",
					float64(o.Call)/1e9,
					float64(min(o.Return, 99e9))/1e9,
					o.ClientId,
					o.Input,
					o.Output,
				)
			}
		}
		return b.String()
	}
	return ""
}

func runHistory(t *testing.T, seed uint64, events io.Writer) []porcupine.Operation {
	r := rand.New(rand.NewPCG(seed, 3))
	cs := newTestCluster(t, 3+r.IntN(3), func(w *grouptest.Cluster) {
		w.ReplicationFactor, w.Delay = 2+r.IntN(2), delays(seed)
	})
	var mu sync.Mutex
	var ops []porcupine.Operation
	var values atomic.Int64
	ctx, end := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	start := time.Now()
	for id := range 6 {
		clientRand := rand.New(rand.NewPCG(seed, uint64(id)+10))
		clients.Go(func() {
			for ctx.Err() == nil {
				time.Sleep(time.Duration(clientRand.IntN(20_000)) * time.Microsecond)
				in := op{key: fmt.Sprint(clientRand.IntN(3)), new: fmt.Sprint(values.Add(1))}
				at := time.Since(start)
				out := runRandomOp(ctx, cs.random(clientRand), clientRand, &in)
				out.instant = time.Since(start) == at
				o := porcupine.Operation{
					ClientId: id,
					Input:    in,
					Call:     int64(at),
					Output:   out,
					Return:   int64(time.Since(start)),
				}
				if out.unknown {
					if in.kind == "get" {
						continue
					}
					o.Return = math.MaxInt64
				}
				mu.Lock()
				ops = append(ops, o)
				mu.Unlock()
			}
		})
	}
	for range 12 {
		fmt.Fprintf(events, "%9.4f %s\n", time.Since(start).Seconds(), injectFault(cs, r))
		time.Sleep(time.Duration(r.IntN(2500)) * time.Millisecond)
		cs.Check()
	}
	cs.Heal()
	time.Sleep(3 * time.Second)
	end()
	clients.Wait()
	known := 0
	for _, o := range ops {
		if !o.Output.(result).unknown {
			known++
		}
	}
	require.Greater(t, known, 200, "seed %d", seed)
	return ops
}

// delays returns a source of network latencies that are mostly short but
// occasionally long, so that messages reach members in different orders.
func delays(seed uint64) func() time.Duration {
	var mu sync.Mutex
	r := rand.New(rand.NewPCG(seed, 4))
	return func() time.Duration {
		mu.Lock()
		defer mu.Unlock()
		if r.IntN(8) == 0 {
			return time.Duration(r.IntN(100_000)) * time.Microsecond
		}
		return time.Duration(r.IntN(1000)) * time.Microsecond
	}
}

// runRandomOp performs a random operation on in.key and records its kind and
// arguments in *in.
func runRandomOp(ctx context.Context, l *Caches, r *rand.Rand, in *op) (out result) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	name := protocol.CacheKey{Cache: "c", Key: in.key}
	q := set(in.key, in.new)
	switch r.IntN(8) {
	case 0:
		in.kind, in.new = "delete", ""
		q = del(in.key)
	case 1, 2:
		in.kind = "set"
	case 3, 4:
		in.kind = "swap"
		c, err := l.Get(ctx, name, nil)
		if err != nil {
			in.kind = "get"
			return result{unknown: true}
		}
		q.Cond = true
		if c.Found {
			in.old, q.Base = string(c.Value), c.Version()
		}
	default:
		in.kind = "get"
		c, err := l.Get(ctx, name, nil)
		if c.Found {
			out.value = string(c.Value)
		}
		out.unknown = err != nil
		return out
	}
	_, err := l.Change(ctx, q)
	return result{
		failed:  errors.Is(err, protocol.ErrConflict),
		unknown: err != nil && !errors.Is(err, protocol.ErrConflict),
	}
}

// injectFault injects a random fault or heals the cluster, and returns a
// description of the event.
func injectFault(cs *testCluster, r *rand.Rand) string {
	living := cs.Alive()
	m := living[r.IntN(len(living))]
	switch r.IntN(7) {
	case 0:
		if len(living) > 3 && cs.FullyConnected() && cs.allSynced() {
			cs.Kill(m)
			cs.UpdateViews()
			return m.Name + " is killed"
		}
	case 1:
		if len(living) < 7 {
			return cs.Start(&grouptest.Member{ClockRate: 0.98 + 0.04*r.Float64()}).Name + " starts"
		}
	case 2:
		cs.Partition(func(b *grouptest.Member) bool { return b == m })
		return m.Name + " is partitioned"
	case 3:
		cs.CutLinks(func(from, _ *grouptest.Member) bool { return from == m })
		return m.Name + " cannot send"
	case 4:
		other := living[r.IntN(len(living))]
		cs.CutLinks(func(from, to *grouptest.Member) bool { return from == m && to == other })
		return other.Name + " cannot receive from " + m.Name
	}
	cs.Heal()
	return "network heals"
}

// allSynced reports whether every live member has a lease and has synced all
// its shards, so that one member can be killed without losing data.
func (cs *testCluster) allSynced() bool {
	living := cs.Alive()
	cs.mu.Lock()
	defer cs.mu.Unlock()
	g := living[0].Group.Committed()
	return len(g.Epochs) == 1 && len(g.Current().Members) == len(living) &&
		!slices.ContainsFunc(living, func(m *grouptest.Member) bool {
			return !m.Group.HasLease() || cs.of[m].Synced() != g.Current().Number
		})
}
