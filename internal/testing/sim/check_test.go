package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// A historyBuilder builds a sequential history by hand. Each call starts and
// returns at its own instants, one second apart.
type historyBuilder struct {
	history History
	seq     int64
	domain  int
	losses  int
}

func (b *historyBuilder) now() Instant {
	b.seq++
	return Instant{Seq: b.seq, At: time.Duration(b.seq) * time.Second, Domain: b.domain, Losses: b.losses}
}

func (b *historyBuilder) call(kind Kind, value string) *Op {
	op := &Op{Kind: kind, Cache: cacheStore, Key: "k", Value: value, Call: b.now()}
	op.Return = b.now()
	b.history.ops = append(b.history.ops, op)
	return op
}

// missDuringGet adds a write, and a Get that returns the miss of a load.
func (b *historyBuilder) missDuringGet(mayBeDirect bool) {
	b.call(Set, "a")
	get := b.call(Get, "")
	b.call(Load, "").MayBeDirect = mayBeDirect
	get.Return = b.now()
}

// kinds checks the history and returns the distinct kinds of violations found.
func (b *historyBuilder) kinds(ancestors map[int]map[int]bool) []string {
	if ancestors == nil {
		ancestors = map[int]map[int]bool{1: {1: true}}
	}
	r := &Result{Script: new(Script), History: &b.history, ancestors: ancestors}
	var kinds []string
	for _, v := range r.Check() {
		if len(kinds) == 0 || kinds[len(kinds)-1] != v.Kind {
			kinds = append(kinds, v.Kind)
		}
	}
	return kinds
}

func TestCheck(t *testing.T) {
	partitioned := map[int]map[int]bool{
		1: {1: true},
		2: {1: true, 2: true},
		3: {1: true, 3: true},
		4: {1: true, 2: true, 3: true, 4: true},
	}
	for name, c := range map[string]struct {
		build     func(b *historyBuilder)
		ancestors map[int]map[int]bool
		want      []string
	}{
		"valid history": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.call(Get, "a")
			b.call(Update, "b").Old = "a"
			b.call(Get, "b")
			b.call(Delete, "")
			b.call(Get, "")
			b.call(Load, "L1")
			b.call(Get, "L1")
		}},
		"DeleteTag spares other values": {build: func(b *historyBuilder) {
			b.call(Set, "x#b")
			b.call(DeleteTag, "").Tags = "a"
			b.call(Get, "x#b")
			b.call(DeleteTag, "").Tags = "ab"
			b.call(Get, "")
		}},
		"DeleteTag misses a tagged value": {want: []string{"not linearizable", "stale value"},
			build: func(b *historyBuilder) {
				b.call(Set, "x#ab")
				b.call(DeleteTag, "").Tags = "a"
				b.call(Get, "x#ab")
			}},
		"DeleteTag removes an untagged value": {want: []string{"lost write", "not linearizable"},
			build: func(b *historyBuilder) {
				b.call(Set, "x#a")
				b.call(Set, "y")
				b.call(DeleteTag, "").Tags = "a"
				b.call(Get, "")
			}},
		"Refresh returns the old value": {want: []string{"not refreshed"}, build: func(b *historyBuilder) {
			b.call(Set, "x")
			b.call(Refresh, "x")
		}},
		"value reappears after ErrNotFound": {want: []string{"value after not found"}, build: func(b *historyBuilder) {
			b.call(Load, "L1")
			b.call(Load, "")
			b.call(Get, "L1")
		}},
		"write with unknown outcome reaches the owners one by one": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			write := b.call(Update, "b")
			write.Old = "a"
			write.Outcome = Unknown
			b.call(Get, "b")
			b.call(Get, "a")
			b.call(Update, "c").Old = "b"
			b.call(Get, "c")
		}},
		"write with unknown outcome is read after being overwritten": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			write := b.call(Update, "b")
			write.Old = "a"
			write.Outcome = Unknown
			b.call(Update, "c").Old = "b"
			b.call(Get, "b")
		}, want: []string{"not linearizable"}},
		"stale value": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.call(Set, "b")
			b.call(Get, "a")
		}, want: []string{"not linearizable", "stale value"}},
		"deleted value": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.call(Delete, "")
			b.call(Get, "a")
		}, want: []string{"not linearizable", "stale value"}},
		"load that started before a delete": {build: func(b *historyBuilder) {
			b.call(Load, "L1")
			b.call(Delete, "")
			b.call(Get, "L1")
		}, want: []string{"stale value"}},
		"lost write": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.call(Get, "")
		}, want: []string{"lost write", "not linearizable"}},
		"direct query finds no row": {build: func(b *historyBuilder) { b.missDuringGet(true) }},
		"ordinary load finds no row": {want: []string{"lost write", "not linearizable"},
			build: func(b *historyBuilder) { b.missDuringGet(false) }},
		"lost update": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.call(Update, "b").Old = "a"
			b.call(IfVersion, "c").Old = "a"
		}, want: []string{"not linearizable", "stale value"}},
		"value of a failed write": {build: func(b *historyBuilder) {
			b.call(IfAbsent, "a").Outcome = NoEffect
			b.call(Get, "a")
		}, want: []string{"not linearizable", "value of a failed write"}},
		"write with unknown outcome takes effect late": {build: func(b *historyBuilder) {
			b.call(Update, "a").Outcome = Unknown
			b.call(Set, "b")
			b.call(Get, "b")
			b.call(Delete, "")
			b.call(Get, "a")
		}},
		"write with unknown outcome takes effect twice": {build: func(b *historyBuilder) {
			b.call(Update, "a").Outcome = Unknown
			b.call(Get, "a")
			b.call(Set, "b")
			b.call(Get, "a")
		}, want: []string{"not linearizable"}},
		"acknowledged write takes effect twice": {build: func(b *historyBuilder) {
			set := b.call(Set, "a")
			b.call(Get, "a")
			b.call(Update, "b").Old = "a"
			b.call(Get, "a")
			set.Return = b.now()
		}, want: []string{"written twice"}},
		"older value from the other side of a partition": {ancestors: partitioned, build: func(b *historyBuilder) {
			b.domain = 2
			b.call(Set, "a")
			b.domain = 3
			b.call(Set, "b")
			b.domain = 4
			b.call(Get, "a")
		}},
		"stale value from the same side of a partition": {ancestors: partitioned, build: func(b *historyBuilder) {
			b.domain = 2
			b.call(Set, "a")
			b.call(Delete, "")
			b.domain = 4
			b.call(Get, "a")
		}, want: []string{"stale value"}},
		"write may be lost after too many failures": {build: func(b *historyBuilder) {
			b.call(Set, "a")
			b.losses++
			b.domain = 0
			b.call(Get, "")
		}},
		"missing key is not loaded": {build: func(b *historyBuilder) {
			b.call(Lookup, "").Cache = cacheMixed
			b.call(GetMany, "L1").Cache = cacheMixed
			b.domain = 0
			b.call(Get, "").Cache = cacheMixed
		}, want: []string{"not loaded"}},
		"expired value": {build: func(b *historyBuilder) {
			b.call(Set, "a").TTL = time.Second
			b.call(Delete, "").Outcome = NoEffect
			b.call(Get, "a")
		}, want: []string{"expired value"}},
	} {
		t.Run(name, func(t *testing.T) {
			b := &historyBuilder{domain: 1}
			c.build(b)
			require.Equal(t, c.want, b.kinds(c.ancestors))
		})
	}
}

func TestKeyIsLoadedOnce(t *testing.T) {
	build := func(at time.Duration) *Result {
		b := &historyBuilder{domain: 1}
		b.call(Load, "L1").Cache = cacheLoads
		b.call(Load, "L2").Cache = cacheLoads
		return &Result{
			Script:    new(Script),
			History:   &b.history,
			ancestors: map[int]map[int]bool{1: {1: true}},
			disturbed: []time.Duration{at},
		}
	}
	require.Len(t, build(time.Minute).Check(), 1)
	require.Empty(t, build(1500*time.Millisecond).Check(), "a fault during the first load excuses the second load")
	require.Empty(
		t,
		build(2100*time.Millisecond).Check(),
		"a fault shortly after the first load excuses the second load",
	)
	require.Len(t, build(2500*time.Millisecond).Check(), 1)
}

func TestOnlyFillMissing(t *testing.T) {
	written := replicaState{Found: true, Write: [2]uint64{5, 1}, Load: [2]uint64{5, 1}, Value: "a"}
	load := replicaState{Found: true, Write: [2]uint64{5, 1}, Load: [2]uint64{6, 1}, Value: "L1"}
	other := load
	other.Load[0]++
	deleted := replicaState{Found: true, Flags: flagTombstone, Write: [2]uint64{5, 1}, Load: [2]uint64{5, 1}}
	require.True(t, onlyFillMissing([]replicaState{load, deleted}, false))
	require.True(t, onlyFillMissing([]replicaState{{}, {Found: true, Load: [2]uint64{6, 1}}, {}}, false))
	require.False(t, onlyFillMissing([]replicaState{load, other}, false))
	rebased := load
	rebased.Write = [2]uint64{5, 2}
	require.True(
		t,
		onlyFillMissing([]replicaState{rebased, load, deleted}, false),
		"a load may be stored above another key's GC watermark",
	)
	require.False(t, onlyFillMissing([]replicaState{load, {}}, false), "an owner is missing the underlying delete")
	require.True(t, onlyFillMissing([]replicaState{load, {}}, true), "a DeleteTag leaves no tombstone")
	require.False(t, onlyFillMissing([]replicaState{written, {}}, false))
	require.False(t, onlyFillMissing([]replicaState{written, deleted}, false))
}

func TestScriptIsDeterministic(t *testing.T) {
	long.Medium(t)
	for seed := range uint64(200) {
		require.Equal(t, NewScript(seed), NewScript(seed))
		require.Equal(t, NewScript(seed).String(), NewScript(seed).String())
	}
	for _, plan := range planNames() {
		require.Equal(t, plan, NewScriptOf(7, plan).Plan)
	}
}

func TestStepNodesAreInRange(t *testing.T) {
	long.Medium(t)
	for seed := range uint64(1000) {
		s := NewScript(seed)
		for _, step := range s.Steps {
			for _, i := range append([]int{step.Node, step.Other}, step.Nodes...) {
				require.Less(t, i, s.Nodes, "%v", s)
			}
		}
	}
}

// TestCheckLinearizable checks that a write with an unknown outcome may take
// effect arbitrarily late, but only once.
func TestCheckLinearizable(t *testing.T) {
	sequences := map[string]bool{
		"aaaaa": true, "aaaaab": true, "aaaaa-b": true, "ba": false, "-b-": false, "c": false,
	}
	for reads, legal := range sequences {
		b := new(historyBuilder)
		b.call(Set, "a")
		b.call(Set, "b").Outcome = Unknown
		b.call(Delete, "").Outcome = Unknown
		for _, value := range reads {
			b.call(Get, strings.Trim(string(value), "-"))
		}
		for _, op := range b.history.ops {
			op.Cache = cacheLinear
		}
		require.Equal(t, legal, len(b.kinds(nil)) == 0, reads)
	}
}

// TestCheckLinearizableExpiryAndLoads checks the rules for expiry and loads in
// Linearizable caches. Instants in these histories are one second apart.
func TestCheckLinearizableExpiryAndLoads(t *testing.T) {
	for name, c := range map[string]struct {
		build func(b *historyBuilder)
		want  []string
	}{
		"lock expires": {build: func(b *historyBuilder) {
			b.call(IfAbsent, "a").TTL = 4 * time.Second
			b.call(Get, "a")
			b.call(IfAbsent, "b")
		}},
		"lock expires too early, with a write of unknown outcome": {
			want: []string{"not linearizable"},
			build: func(b *historyBuilder) {
				write := b.call(IfVersion, "x")
				write.Old = "y"
				write.Outcome = Unknown
				b.call(IfAbsent, "a").TTL = time.Minute
				b.call(IfAbsent, "b")
			},
		},
		"lock expires too late": {want: []string{"expired value"}, build: func(b *historyBuilder) {
			b.call(IfAbsent, "a").TTL = time.Millisecond
			b.call(Get, "a")
		}},
		"load that started before a Delete": {want: []string{"stale value"}, build: func(b *historyBuilder) {
			b.call(Load, "L1")
			b.call(Delete, "")
			b.call(Get, "L1")
		}},
	} {
		b := new(historyBuilder)
		c.build(b)
		for _, op := range b.history.ops {
			op.Cache = cacheLinear
		}
		require.Equal(t, c.want, b.kinds(nil), name)
	}
}

// TestCheckDerived checks which invalidations forbid a page that is built from an
// old row. The fragment and the page are loaded during the last invalidation.
func TestCheckDerived(t *testing.T) {
	for calls, want := range map[string][]string{
		"row,fragment,page": {"stale input"}, // one call for all keys, like Clear
		"row fragment page": {"stale input"},
		"row fragment,page": {"stale input"},
		"fragment row page": nil,
		"row page":          nil,
		"row fragment":      nil,
	} {
		b := &historyBuilder{domain: 1}
		b.call(Load, "L1").Key = "row/0"
		var last []*Op
		for call := range strings.FieldsSeq(calls) {
			last = nil
			for layer := range strings.SplitSeq(call, ",") {
				op := b.call(Delete, "")
				last = append(last, op)
				op.Key = layer + "/0"
				op.Call = last[0].Call
			}
		}
		b.call(Load, "L2<L1").Key = "fragment/0"
		b.call(Load, "L3<L2<L1").Key = "page/0"
		for _, op := range last {
			op.Return = b.now()
		}
		b.call(Get, "L3<L2<L1").Key = "page/0"
		require.Equal(t, want, b.kinds(nil), calls)
	}
}

// TestReadsLostAttempt checks that a read of an in-flight write is excused only
// if an owner of the same key is killed before the write returns.
func TestReadsLostAttempt(t *testing.T) {
	b := new(historyBuilder)
	write := b.call(Set, "a")
	read := b.call(Get, "a")
	write.Return = b.now()
	key := [2]string{read.Cache, read.Key}
	excuses := func(killed [2]string, at time.Duration) bool {
		c := checker{result: &Result{killed: map[[2]string][]time.Duration{killed: {at}}}, key: key, ops: b.history.ops}
		return c.readsLostAttempt(porcupine.Operation{Input: read, Call: read.Call.Seq, Return: read.Return.Seq})
	}
	require.True(t, excuses(key, read.Return.At))
	require.False(t, excuses([2]string{read.Cache, "other"}, read.Return.At))
	require.False(t, excuses(key, write.Call.At))
	require.False(t, excuses(key, b.now().At))
}
