package protocol

import (
	"context"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/report"
)

var updateGolden = flag.Bool("golden", false, "write the golden bodies anew")

const goldenFile = "testdata/bodies.txt"

// goldenBodies are bodies of all requests and replies, by a name.
func goldenBodies() map[string][]byte {
	v := func(i uint64) version.Version {
		return version.Version{Time: 0x18c0ffee0000<<16 | i, Incarnation: 7 + i}
	}
	fill := version.Order{Write: v(1), Load: v(2)}
	t := EntryCodec{set: true, elapsed: 5 * time.Second, wall: time.Unix(1_700_000_000, 0), known: true}
	value := Entry{Order: version.OfWrite(v(3)), Expires: 8 * time.Second, Tag: 5, Value: []byte("value")}
	gone := Entry{Order: version.OfWrite(v(4)), Flags: FlagTombstone}
	absent := Entry{Order: fill, Flags: FlagNegative}
	a, b := ring.Member{Name: "a", Addr: "10.0.0.1:7600", Incarnation: 1}, ring.Member{Name: "b", Addr: "10.0.0.2:7600", Incarnation: 1 << 60}
	marks := []version.Mark{{Stamper: 9, UpTo: 300, Beyond: []version.Span{{First: 302, Last: 305}}}, {Stamper: 10, Beyond: []version.Span{{First: 2, Last: 2}}}}

	bodies := map[string][]byte{
		"view":         EncodeDigest(42),
		"view reply":   EncodeMembers([]NodeMeta{{Member: ring.Member{Name: "a", Addr: "10.0.0.1:7600", Zone: "z", Weight: 3, State: ring.Active, Incarnation: 1}, Copies: 2, Algorithm: 1, MaxValue: 1 << 20, Outside: true}}),
		"get":          (&Get{Mode: GetLoad, CanLoad: true, Cache: "users", Key: "42"}).Append(nil),
		"get asked":    (&Get{Mode: GetBeforeLoad, Asked: true, Cache: "users", Key: ""}).Append(nil),
		"entry value":  t.AppendEntry(nil, &value),
		"entry gone":   t.AppendEntry(nil, &gone),
		"entry absent": t.AppendEntry(nil, &absent),
		"lend":         AppendLend(nil, 77),
		"lent value":   (&Lent{Cache: "users", Key: "42", Flight: 77, Loaded: Loaded{Value: []byte("v"), Tag: 5, Ttl: time.Minute}}).Encode(),
		"lent absent":  (&Lent{Cache: "users", Key: "42", Flight: 77, Loaded: Loaded{Absent: true, Ttl: -1}}).Encode(),
		"write": bodyOfWrites("users", 99,
			Write{Key: "42", Op: 5, Tag: 5, Value: []byte("v"), Ttl: time.Minute},
			Write{Key: "43", Op: 6, Flags: FlagTombstone, Cond: true, Base: v(1), Again: true, KeepTTL: true}),
		"shards":        EncodeShards("users", v(5), []int{0, 7, ring.Shards - 1}),
		"prepare":       EncodePrepare(Prepare{"users", "42", 5, fill, v(6)}),
		"apply":         appendItem(&t, AppendApply(nil, true, 1), &Item{"users", "42", 5, 3, Entry{Order: fill, Tag: 1, Value: []byte("v")}}),
		"apply omitted": appendItem(&t, AppendApply(nil, false, 1), &Item{"users", "42", 5, 3, Omitted(Entry{Order: fill, Tag: 1, Value: []byte("v")}, 0)}),
		"sync":          (&Sync{3, []ShardHave{{7, []uint64{1, 2}, map[string]version.Version{"users": v(8)}}, {8, nil, nil}}, 5, true}).Append(nil),
		"marks":         appendMarks(nil, marks),
		"forward":       (&Forward{To: 5, From: a, Passed: []uint64{6, 7}, Op: OpGet, Digest: 8, Clock: 9}).Append(nil),
		"unreached":     EncodeUnreached(Unreached{Kind: UnreachedHeard, Text: "peercache: it refuses connections, but is there"}),
	}

	idle := value
	idle.Lives(5*time.Second, 3*time.Hour, time.Minute)
	bodies["entry idle"] = t.AppendEntry(nil, &idle)
	bodies["lent idle"] = (&Lent{Cache: "users", Key: "42", Flight: 77, Loaded: Loaded{Value: []byte("v"), Idle: time.Minute}}).Encode()
	bodies["write idle"] = bodyOfWrites("users", 99, Write{Key: "42", Op: 5, Value: []byte("v"), Idle: time.Minute})
	bodies["get many"] = AppendGetMany(nil, true, "users", 2, slices.Values([]string{"42", "43"}))
	bodies["get many reply"] = t.AppendEntry(wire.AppendByte(wire.AppendByte(wire.AppendByte(nil, ReplyAbsent), ReplyNotOwner), ReplyEntry), &value)
	bodies["apply reply"] = AppendRefused(nil, []Refused{{3, AboveAfterIt, fill}})
	page := AppendSyncHead(wire.AppendUint64(wire.AppendUvarint(nil, 1), 0), 7, marks)
	page = AppendSyncWaits(page, 7, []uint64{9, 10})
	page = t.AppendSyncEntry(page, "users", []byte("42"), 3, &value)
	page = t.AppendSyncOmitted(page, "users", []byte("43"), fill)
	bodies["sync page"] = AppendSyncTail(page, 7, SyncFloors{version.Floors{All: v(7)}, map[string]version.Version{"users": v(8)}}, []uint64{11})
	ofKey := version.Floors{Some: []version.Floor{{Scope: ScopeOf("users", "42"), At: v(9)}}}
	bodies["sync floors"] = AppendSyncTail(nil, 7, SyncFloors{Gc: ofKey}, nil)
	bodies["compare"] = (&Compare{3, true, []ShardMarks{{7, 12, marks}}}).Append(nil)
	bodies["verdicts"] = EncodeVerdicts([]Verdict{{YouLack | AskerUnseen, nil}, {ILack, []uint64{9, 10}}})
	bodies["limits"] = EncodeLimits(map[string]int64{"users": 1 << 20})
	bodies["renew"] = EncodeRenewal(5, 99)
	bodies["attempts"] = EncodeAttempts([]uint64{5})
	bodies["attempts reply"] = EncodeVersions([]version.Version{v(9)})
	bodies["dial back"] = EncodeText("refused")
	scan := Scan{Cache: "users", From: Cursor{5, "42"}, Most: 10}
	scan.Shards.Add(0)
	scan.Shards.Add(ring.Shards - 1)
	bodies["scan"] = scan.Append(nil)
	bodies["scan reply"] = (&Scanned{Next: Cursor{6, ""}, Refused: []int{7}, Counts: []ShardCount{{8, 2, 9}}, Keys: []string{"42", "43"}}).Append(nil, nil)
	bodies["renewals"] = (&Renewals{Shard: 7, Number: 3, Hashes: []uint64{1, 2}}).Append(nil)
	bodies["evicted"] = (&Evicted{Cache: "users", Key: "42", Order: fill}).Append(nil)
	bodies["sync expiry"] = t.AppendSyncExpiry(nil, "users", []byte("42"), fill, time.Minute)
	scan.Values = true
	bodies["scan values"] = scan.Append(nil)
	bodies["scan values reply"] = (&Scanned{Keys: []string{"42", "43"}, Entries: []Entry{value, idle}}).Append(nil, &t)
	bodies["report"] = (&Question{Keys: true}).Append(nil)
	bodies["report of a key"] = (&Question{Cache: "users", Key: "42"}).Append(nil)
	told, err := EncodeReport(&report.Holder{Member: "0000000000000001", State: report.Value, Version: "1.7", Size: 5})
	if err != nil {
		panic(err)
	}
	bodies["report of a key reply"] = told
	bodies["view reply with a seat"] = EncodeMembers([]NodeMeta{{Member: ring.Member{Addr: "10.0.0.1:7600", Weight: 1, State: ring.Active, Incarnation: 9, Seat: 8}, Copies: 2, Algorithm: 1}})
	bodies["restore"] = (&Restore{ID: 5, Part: 1, Last: true, Records: AppendSyncHead(nil, 7, marks)}).Append(nil)
	bodies["restore reply"] = (&Restored{Counts: [RestoredKinds]int64{1, 2, 3, 4, 5, 6, 7}, Bytes: 7}).Append(nil)
	bodies["settled reply"] = EncodeDigest(13)
	bodies["not owner"] = EncodeOwners([]ring.Member{a, b})

	member := NodeMeta{Member: ring.Member{Name: "a", Addr: "10.0.0.1:7600", Weight: 1, State: ring.Active, Incarnation: 1}, Copies: 2, Algorithm: 1}
	group := (&Group{Generation: 5, Serial: 6, Open: 1, Epochs: []Epoch{{1, true, []GroupMember{{member, 1}}}, {3, false, []GroupMember{{member, 2}}}}}).Append(nil)
	bodies["epoch"] = group
	bodies["lease"] = (&Renewal{Generation: 5, Serial: 6, Epoch: 3, Filled: 2, Gone: true, Member: &member}).Append(nil)
	bodies["lease of none"] = (&Renewal{}).Append(nil)
	bodies["lease reply"] = (&Lease{Generation: 5, Takes: true, View: 7, Leader: 1, Term: 9, Granted: true, Released: true, Voters: []uint64{1, 2}, Group: group}).Append(nil)
	cell := LinearEntry{Name: Name{"locks", "42"}, Stamp: LinearVersion{3, v(1)}, Op: 5, Flags: FlagPending, Tag: 5, Left: time.Minute, Value: []byte("v")}
	bodies["hold"] = (&Hold{Generation: 9, Epoch: 3, Cell: cell}).Append(nil)
	bodies["hold reply"] = (&Held{Epoch: 3, Full: true}).Append(nil)
	bodies["find"] = (&Find{Name: cell.Name, Epoch: 3, First: true, Load: 7}).Append(nil)
	bodies["find reply"] = (&Answer{Kind: AnswerCell, Epoch: 3, Cell: cell}).Append(nil)
	bodies["change"] = (&Change{Epoch: 3, LinearEntry: cell, Cond: true, Base: v(1), KeepTTL: true, Load: 7}).Append(nil)
	bodies["change reply"] = (&Answer{Kind: AnswerFailed, Epoch: 3, Err: ErrConflict}).Append(nil)
	bodies["known"] = EncodeKnown([]Known{{cell.Name, cell.Stamp}})
	bodies["want"] = (&Want{Generation: 9, Epoch: 3, Shards: []WantedShard{{7, 2, cell.Name}, {8, 3, Name{}}}}).Append(nil)
	bodies["want reply"] = EncodeShardPages([]ShardPage{{Epoch: 3, Since: 2}, {Epoch: 3, Has: true, Cells: []LinearEntry{cell}, Traces: []Trace{{5, v(1), true}}, More: true}})
	bodies["list"] = (&List{Epoch: 3, Scan: scan, Ground: true}).Append(nil)
	bodies["archive"] = (&Archive{From: Cursor{9, "43"}, Back: true, Cells: []LinearEntry{cell}}).Append(nil)
	bodies["list reply"] = (&Listed{Epoch: 3, Refused: []int{7}, Used: true, Count: 1, Cells: []LinearEntry{cell}, Next: Cursor{9, "43"}}).Append(nil)
	bodies["agree"] = EncodeAgree(5, []byte("message"))

	partial := &PartialWriteError{Missing: []ring.Member{a, b}, Err: context.Canceled}
	bodies["write reply"] = EncodeOutcomes([]WriteOutcome{
		{Kind: outcomeDone, Version: v(10)}, {outcomePartial, v(11), partial}, {Kind: OutcomeLate}, {Kind: OutcomeEarly}, {Kind: OutcomeElsewhere},
		{Kind: outcomeError, Err: fmt.Errorf("%w: why", ErrTooLarge)},
	})
	for name, err := range map[string]error{
		"none":     nil,
		"other":    errors.New("text"),
		"load":     &LoadError{Member: "a", Err: errors.New("text")},
		"deadline": &LoadError{Member: "a", Err: context.DeadlineExceeded},
		"canceled": &LoadError{Member: "a", Err: context.Canceled},
		"cycle":    &LoadError{Member: "a", Err: ErrLoadCycle},
		"sentinel": &LoadError{Member: "a", Err: &SentinelError{Index: 3, Name: "gone", Text: "user 42: gone"}},
		"conflict": ErrConflict, "closed": ErrClosed, "clock": ErrClock, "unavailable": ErrUnavailable,
	} {
		bodies["error "+name] = AppendError(nil, err)
	}
	return bodies
}

// TestGoldenBodies holds what peers say to each other against what earlier versions
// said.
func TestGoldenBodies(t *testing.T) {
	var lines []string
	for name, body := range goldenBodies() {
		lines = append(lines, name+": "+hex.EncodeToString(body))
	}
	slices.Sort(lines)
	now := strings.Join(lines, "\n") + "\n"
	if *updateGolden {
		require.NoError(t, os.WriteFile(goldenFile, []byte(now), 0o644))
	}
	golden, err := os.ReadFile(goldenFile)
	require.NoError(t, err)
	require.Equal(t, string(golden), now)
}

func bodyOfWrites(cache string, until uint64, writes ...Write) []byte {
	b := AppendWrites(nil, cache, until, len(writes))
	for i := range writes {
		b = writes[i].Append(b)
	}
	return b
}

func appendItem(t *EntryCodec, b []byte, it *Item) []byte {
	return append(t.AppendItemHead(b, it), it.Entry.Value...)
}
