package linear

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// A script plays the leader's part for one machine.
type script struct {
	*machine
	group protocol.Group
	index uint64
	time  time.Duration
}

func newScript() *script {
	return &script{machine: newMachine(), group: protocol.Group{Generation: 1 << 10, Capacity: 1 << 20}}
}

// command returns a new Set. key has the form "cache/key".
func (s *script) command(key, value string, ttl time.Duration) *protocol.LinearCommand {
	c := new(protocol.LinearCommand)
	c.Cache, c.Key, _ = strings.Cut(key, "/")
	s.index++
	c.OpID = s.index
	c.After.Index = s.index
	c.Value = []byte(value)
	c.TTL = ttl
	return c
}

func (s *script) apply(c *protocol.LinearCommand) *outcome {
	s.index++
	o, _ := s.Apply(&s.group, s.index, s.time, c.Append(nil)).(*outcome)
	return o
}

func (s *script) set(key, value string) error { return s.apply(s.command(key, value, 0)).err }

// run executes lines of the form "verb argument... => result".
func (s *script) run(t *testing.T, lines string) {
	for line := range strings.Lines(strings.TrimSpace(lines)) {
		call, want, _ := strings.Cut(line, "=>")
		words := append(strings.Fields(call), "", "", "")
		require.Equal(t, strings.TrimSpace(want), s.step(words[0], words[1], words[2], words[3]), line)
	}
}

func (s *script) step(verb, key, value, lifetime string) string {
	ttl, _ := time.ParseDuration(lifetime)
	c := s.command(key, value, ttl)
	switch verb {
	case "at": // sets the leader's clock
		s.time, _ = time.ParseDuration(key)
		return ""
	case "tick":
		s.Apply(&s.group, s.index, s.time, nil)
		return ""
	case "get":
		return s.read(getQuery(c.CacheKey))
	case "scan":
		return s.read(scanQuery(protocol.LinearScan{From: protocol.LinearCursor{Cache: key}, Limit: 9, Values: true}))
	case "add":
		c.Cond = true
	case "increment":
		c.Increment = true
		c.Delta = 1
		c.KeepTTL = true
	case "touch":
		c.Touch = true
	case "delete":
		c.Action = protocol.LinearDelete
	case "clear":
		c.Action = protocol.LinearClear
	case "restore":
		c.Action = protocol.LinearRestore
		c.Cond = true
	}
	if s.apply(c).err != nil {
		return "fails"
	}
	return ""
}

func (s *script) read(q query) string {
	a, ok := q(s.machine, s.time, s.time)
	if !ok {
		return "needs a tick"
	}
	var values []string
	for _, e := range a.Entries {
		values = append(values, string(e.Value))
	}
	slices.Sort(values)
	return cmp.Or(strings.Join(values, " "), "nothing")
}

func TestScripts(t *testing.T) {
	for name, lines := range map[string]string{
		"conditional writes": `
			add a/k 1
			add a/k 2  => fails
			add b/k 3
			get a/k    => 1
			delete a/k
			touch a/k  => fails
			add a/k 4`,
		"an expiry is committed before a read reports it": `
			set a/k 1 10s
			set a/l 2
			at 9.999s
			scan a     => 1 2
			at 10s
			get a/k    => needs a tick
			scan a     => needs a tick
			get a/l    => 2
			tick
			scan a     => 2`,
		"a slower clock does not undo an expiry": `
			set a/k 1 10s
			at 10s
			set b/k 1
			get a/k    => nothing
			at 9s
			set b/k 2
			get a/k    => nothing
			add a/k 2`,
		"a touch replaces the expiry, and an increment keeps it": `
			set a/k v 10s
			increment a/n - 10s
			at 5s
			touch a/k - 10s
			increment a/n - 10s
			increment a/k => fails
			scan a     => 2 v
			at 10s
			tick
			scan a     => v`,
		"a clear affects one cache, and ends its restore": `
			restore a/k 1
			restore a/k 2 => fails
			restore a/l 3
			restore b/k 4
			clear a
			restore a/m 5 => fails
			scan a        => nothing
			scan b        => 4`,
	} {
		t.Run(name, func(t *testing.T) { newScript().run(t, lines) })
	}
}

func TestRetriesAreAppliedOnce(t *testing.T) {
	for name, forget := range map[string]func(*script){
		"age": func(s *script) { s.time += outcomeTTL },
		"memory": func(s *script) {
			for range 1000 {
				require.NoError(t, s.set("b/k", ""))
			}
		},
	} {
		s := newScript()
		write := s.command("a/k", "1", 0)
		aborted := s.command("a/k", "2", 0)
		abort := *aborted
		abort.Action = protocol.LinearAbort
		abort.Retry = true
		first := s.apply(write)
		s.apply(&abort)
		s.run(t, "set a/k 3")
		require.Same(t, first, s.apply(write))
		require.ErrorIs(t, s.apply(aborted).err, errAborted)
		forget(s)
		require.Nil(t, s.apply(aborted), name)

		write = s.command("a/k", "3", 0)
		delayed := s.command("a/l", "4", 0)
		s.apply(write)
		forget(s)
		write.Retry = true
		require.Nil(t, s.apply(write), name)
		require.NotNil(t, s.apply(delayed), "other callers' first attempts must not starve a write")
		s.run(t, "get a/k => 3")
	}
}

func TestVersionsIncreaseWithAnyClock(t *testing.T) {
	s := newScript()
	var last version.Version
	for _, timestamp := range []uint64{5000, 5000, 10} {
		c := s.command("a/k", "", 0)
		c.Timestamp = timestamp
		c.Increment = true
		v := s.apply(c).version
		require.Positive(t, v.Before(protocol.MaxCombined).Compare(last))
		last = v
	}
	reset := newScript()
	reset.group.Generation = 2 << 10
	require.Positive(t, reset.apply(reset.command("a/k", "", 0)).version.Compare(last))
}

func TestCachesShareTheCapacity(t *testing.T) {
	s := newScript()
	fill := func(cache string, maxBytes int64) int64 {
		for i := 0; ; i++ {
			c := s.command(fmt.Sprint(cache, "/", i), "", time.Minute)
			c.MaxBytes = maxBytes
			c.Increment = true
			if err := s.apply(c).err; err != nil {
				require.ErrorIs(t, err, protocol.ErrFull)
				return s.tables[cache].bytes
			}
		}
	}
	require.InDelta(t, 320<<10, fill("a", 0), 200)
	require.InDelta(t, 320<<10, fill("b", 0), 200)
	require.InDelta(t, 10_000, fill("c", 10_000), 200)
	require.InDelta(t, 320<<10, fill("c", 1<<30), 600)
	require.InDelta(t, 16<<10, fill("e", 0), 200, "the reserve is left")

	s.group.Capacity /= 4
	require.Positive(t, fill("d", 0), "each cache has a minimum")
	s.run(t, strings.Repeat("increment a/0\n", 10)+"set a/1 v\n delete a/2\n set a/2 v => fails\n at 1m")
	require.NoError(t, s.set("d/k", strings.Repeat("v", 2500)), "expired entries make room")
}

func records(m group.Machine) (all []byte) {
	for record := range m.Records() {
		all = append(all, record...)
	}
	return all
}

// A machine that is rebuilt from snapshots behaves like a machine that applies every command.
func TestSnapshotsAreComplete(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	original := newScript()
	copied := newScript()
	original.group.Capacity = 8 << 10
	copied.group.Capacity = 8 << 10
	verbs := strings.Fields("set set set add add increment increment touch delete restore get scan tick clear")
	for range 200 {
		frozen := copied.Clone()
		before := records(frozen)
		for range 20 {
			original.time += time.Duration(r.IntN(30)) * time.Millisecond
			copied.time = original.time
			verb := verbs[r.IntN(len(verbs))]
			key := fmt.Sprint(r.IntN(3), "/", r.IntN(20))
			value := strings.Repeat("v", r.IntN(500))
			ttl := fmt.Sprint(r.IntN(3), "s")
			require.Equal(t, original.step(verb, key, value, ttl), copied.step(verb, key, value, ttl))
		}
		require.Equal(t, before, records(frozen), "a clone is independent")
		loaded := newMachine()
		for record := range copied.Records() {
			require.NoError(t, loaded.Load(record))
		}
		copied.machine = loaded
		require.Equal(t, records(original), records(loaded))
		require.Equal(t, original.Bytes(), loaded.Bytes())
		require.Equal(t, original.forgotten, loaded.forgotten)
	}
}

// The records of a snapshot are part of the wire format.
func TestGoldenRecords(t *testing.T) {
	s := newScript()
	s.run(t, "at 1s\n increment a/k - 1m")
	const want = "0080a8d6b90700000000000004010000" + // header
		"0100000000000000020380a8d6b90700800000000000000100000000000004010180e0ba84bf0300" + // outcome
		"02016101" + // table
		"030161016b80000000000000010000000000000401000502013100808891bec603" // entry
	require.Equal(t, want, hex.EncodeToString(records(s)))
}

func FuzzLoad(f *testing.F) {
	s := newScript()
	s.step("set", "a/k", "v", "1s")
	f.Add(records(s))
	f.Fuzz(func(_ *testing.T, page []byte) {
		if m := newMachine(); m.Load(page) == nil {
			m.Apply(&s.group, 1, time.Hour, nil)
		}
	})
}
