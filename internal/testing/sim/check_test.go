package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
)

// A teller writes histories by hand: each call begins and returns at moments
// of its own, in the order in which they are told.
type teller struct {
	history History
	seq     int64
	domain  int
	losses  int
}

func (l *teller) mark() Mark {
	l.seq++
	return Mark{Seq: l.seq, At: time.Duration(l.seq) * time.Second, Domain: l.domain, Losses: l.losses}
}

func (l *teller) call(kind Kind, value string) *Op {
	op := &Op{Kind: kind, Cache: cacheStore, Key: "k", Value: value, Call: l.mark()}
	op.Return = l.mark()
	l.history.ops = append(l.history.ops, op)
	return op
}

// kinds are the kinds of violations that are found, each once.
func (l *teller) kinds(ancestors map[int]map[int]bool) []string {
	if ancestors == nil {
		ancestors = map[int]map[int]bool{1: {1: true}}
	}
	r := &Result{Script: new(Script), History: &l.history, ancestors: ancestors}
	var kinds []string
	for _, v := range r.Check() {
		if len(kinds) == 0 || kinds[len(kinds)-1] != v.Kind {
			kinds = append(kinds, v.Kind)
		}
	}
	return kinds
}

func TestCheck(t *testing.T) {
	parted := map[int]map[int]bool{1: {1: true}, 2: {1: true, 2: true}, 3: {1: true, 3: true}, 4: {1: true, 2: true, 3: true, 4: true}}
	for name, c := range map[string]struct {
		tell      func(l *teller)
		ancestors map[int]map[int]bool
		want      []string
	}{
		"all well": {tell: func(l *teller) {
			l.call(Set, "a")
			l.call(Get, "a")
			l.call(Update, "b").Old = "a"
			l.call(Get, "b")
			l.call(Delete, "")
			l.call(Get, "")
			l.call(Load, "L1")
			l.call(Get, "L1")
		}},
		"a write without an answer that comes to one owner after the other": {tell: func(l *teller) {
			l.call(Set, "a")
			write := l.call(Update, "b")
			write.Old, write.Outcome = "a", Unknown
			l.call(Get, "b")
			l.call(Get, "a")
			l.call(Update, "c").Old = "b"
			l.call(Get, "c")
		}},
		"such a write is not seen after the next one": {tell: func(l *teller) {
			l.call(Set, "a")
			write := l.call(Update, "b")
			write.Old, write.Outcome = "a", Unknown
			l.call(Update, "c").Old = "b"
			l.call(Get, "b")
		}, want: []string{"not linearizable"}},
		"an older value": {tell: func(l *teller) {
			l.call(Set, "a")
			l.call(Set, "b")
			l.call(Get, "a")
		}, want: []string{"not linearizable", "older value"}},
		"a deleted value": {tell: func(l *teller) {
			l.call(Set, "a")
			l.call(Delete, "")
			l.call(Get, "a")
		}, want: []string{"not linearizable", "older value"}},
		"a load that began before a delete": {tell: func(l *teller) {
			l.call(Load, "L1")
			l.call(Delete, "")
			l.call(Get, "L1")
		}, want: []string{"older value"}},
		"a lost write": {tell: func(l *teller) {
			l.call(Set, "a")
			l.call(Get, "")
		}, want: []string{"lost write", "not linearizable"}},
		"a lost update": {tell: func(l *teller) {
			l.call(Set, "a")
			l.call(Update, "b").Old = "a"
			l.call(IfSame, "c").Old = "a"
		}, want: []string{"not linearizable", "older value"}},
		"a value of a write that failed": {tell: func(l *teller) {
			l.call(IfAbsent, "a").Outcome = Nothing
			l.call(Get, "a")
		}, want: []string{"not linearizable", "value of a write that failed"}},
		"a write of unknown outcome takes effect late": {tell: func(l *teller) {
			l.call(Update, "a").Outcome = Unknown
			l.call(Set, "b")
			l.call(Get, "b")
			l.call(Delete, "")
			l.call(Get, "a")
		}},
		"and only once": {tell: func(l *teller) {
			l.call(Update, "a").Outcome = Unknown
			l.call(Get, "a")
			l.call(Set, "b")
			l.call(Get, "a")
		}, want: []string{"not linearizable"}},
		"a write takes effect twice": {tell: func(l *teller) {
			set := l.call(Set, "a")
			l.call(Get, "a")
			l.call(Update, "b").Old = "a"
			l.call(Get, "a")
			set.Return = l.mark()
		}, want: []string{"written twice"}},
		"an older value of the other side": {ancestors: parted, tell: func(l *teller) {
			l.domain = 2
			l.call(Set, "a")
			l.domain = 3
			l.call(Set, "b")
			l.domain = 4
			l.call(Get, "a")
		}},
		"an older value of the own side": {ancestors: parted, tell: func(l *teller) {
			l.domain = 2
			l.call(Set, "a")
			l.call(Delete, "")
			l.domain = 4
			l.call(Get, "a")
		}, want: []string{"older value"}},
		"what may be lost": {tell: func(l *teller) {
			l.call(Set, "a")
			l.losses++
			l.domain = 0
			l.call(Get, "")
		}},
		"a key that is not loaded": {tell: func(l *teller) {
			l.call(Lookup, "").Cache = cacheMixed
			l.call(GetMany, "L1").Cache = cacheMixed
			l.domain = 0
			l.call(Get, "").Cache = cacheMixed
		}, want: []string{"not loaded"}},
		"an expired value": {tell: func(l *teller) {
			l.call(Set, "a").TTL = time.Second
			l.call(Delete, "").Outcome = Nothing
			l.call(Get, "a")
		}, want: []string{"expired value"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := &teller{domain: 1}
			c.tell(l)
			require.Equal(t, c.want, l.kinds(c.ancestors))
		})
	}
}

func TestKeyIsLoadedOnce(t *testing.T) {
	tell := func(at time.Duration) *Result {
		l := &teller{domain: 1}
		l.call(Load, "L1").Cache = cacheLoads
		l.call(Load, "L2").Cache = cacheLoads
		return &Result{Script: new(Script), History: &l.history, ancestors: map[int]map[int]bool{1: {1: true}}, disturbed: []time.Duration{at}}
	}
	require.Len(t, tell(time.Minute).Check(), 1)
	require.Empty(t, tell(1500*time.Millisecond).Check(), "something happened meanwhile")
	require.Empty(t, tell(2100*time.Millisecond).Check(), "or shortly after")
	require.Len(t, tell(2500*time.Millisecond).Check(), 1)
}

func TestOnlyCopiesMissing(t *testing.T) {
	written := holding{Held: true, W: [2]uint64{5, 1}, V: [2]uint64{5, 1}, Value: "a"}
	load := holding{Held: true, W: [2]uint64{5, 1}, V: [2]uint64{6, 1}, Value: "L1"}
	other := load
	other.V[0]++
	deleted := holding{Held: true, Flags: flagTombstone, W: [2]uint64{5, 1}, V: [2]uint64{5, 1}}
	require.True(t, onlyCopiesMissing([]holding{load, deleted}))
	require.True(t, onlyCopiesMissing([]holding{{}, {Held: true, V: [2]uint64{6, 1}}, {}}))
	require.False(t, onlyCopiesMissing([]holding{load, other}))
	lifted := load
	lifted.W = [2]uint64{5, 2}
	require.True(t, onlyCopiesMissing([]holding{lifted, load, deleted}), "kept above another key's write that was forgotten")
	require.False(t, onlyCopiesMissing([]holding{load, {}}), "of a delete nothing is left")
	require.False(t, onlyCopiesMissing([]holding{written, {}}))
	require.False(t, onlyCopiesMissing([]holding{written, deleted}))
}

func TestSeedDeterminesTheScript(t *testing.T) {
	for seed := range uint64(200) {
		require.Equal(t, NewScript(seed), NewScript(seed))
		require.Equal(t, NewScript(seed).String(), NewScript(seed).String())
	}
	for _, plan := range planNames() {
		require.Equal(t, plan, NewScriptOf(7, plan).Plan)
	}
}

func TestStepsNameNodesThatExist(t *testing.T) {
	for seed := range uint64(1000) {
		s := NewScript(seed)
		for _, step := range s.Steps {
			for _, i := range append([]int{step.Node, step.Other}, step.Nodes...) {
				require.Less(t, i, s.Nodes, "%v", s)
			}
		}
	}
}

// A write of unknown outcome may take effect however late, and once.
func TestCheckAgreed(t *testing.T) {
	for reads, legal := range map[string]bool{"aaaaa": true, "aaaaab": true, "aaaaa-b": true, "ba": false, "-b-": false, "c": false} {
		l := new(teller)
		l.call(Set, "a")
		l.call(Set, "b").Outcome = Unknown
		l.call(Delete, "").Outcome = Unknown
		for _, value := range reads {
			l.call(Get, strings.Trim(string(value), "-"))
		}
		for _, op := range l.history.ops {
			op.Cache = cacheAgreed
		}
		require.Equal(t, legal, len(l.kinds(nil)) == 0, reads)
	}
}

// Each moment of these histories takes a second.
func TestCheckAgreedExpiryAndLoads(t *testing.T) {
	for name, c := range map[string]struct {
		tell func(l *teller)
		want []string
	}{
		"a lock expires": {tell: func(l *teller) {
			l.call(IfAbsent, "a").TTL = 4 * time.Second
			l.call(Get, "a")
			l.call(IfAbsent, "b")
		}},
		"too soon, beside a write without an answer": {want: []string{"not linearizable"}, tell: func(l *teller) {
			write := l.call(IfSame, "x")
			write.Old, write.Outcome = "y", Unknown
			l.call(IfAbsent, "a").TTL = time.Minute
			l.call(IfAbsent, "b")
		}},
		"too late": {want: []string{"expired value"}, tell: func(l *teller) {
			l.call(IfAbsent, "a").TTL = time.Millisecond
			l.call(Get, "a")
		}},
		"a load from before a Delete": {want: []string{"older value"}, tell: func(l *teller) {
			l.call(Load, "L1")
			l.call(Delete, "")
			l.call(Get, "L1")
		}},
	} {
		l := new(teller)
		c.tell(l)
		for _, op := range l.history.ops {
			op.Cache = cacheAgreed
		}
		require.Equal(t, c.want, l.kinds(nil), name)
	}
}

// A read of a write under way is excused only by the death of one of its key's owners, before that write returns.
func TestReadsLostAttempt(t *testing.T) {
	l := new(teller)
	write, read := l.call(Set, "a"), l.call(Get, "a")
	write.Return = l.mark()
	key := [2]string{read.Cache, read.Key}
	excuses := func(killed [2]string, at time.Duration) bool {
		c := checker{result: &Result{killed: map[[2]string][]time.Duration{killed: {at}}}, key: key, ops: l.history.ops}
		return c.readsLostAttempt(porcupine.Operation{Input: read, Call: read.Call.Seq, Return: read.Return.Seq})
	}
	require.True(t, excuses(key, read.Return.At))
	require.False(t, excuses([2]string{read.Cache, "other"}, read.Return.At))
	require.False(t, excuses(key, write.Call.At))
	require.False(t, excuses(key, l.mark().At))
}
