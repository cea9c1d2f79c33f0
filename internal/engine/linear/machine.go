package linear

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/google/btree"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

const (
	// The approximate memory of an entry without its key and value, and of an outcome.
	entryOverhead = 176
	outcomeBytes  = 160
	// minValueBytes is the least that a value counts for. It fits any int64, so that an
	// existing counter can be incremented in a full cache.
	minValueBytes = 20

	// outcomeTTL is how long the outcome of a write is kept if memory permits. It
	// exceeds the time for which callers retry.
	outcomeTTL = 15 * time.Second
	// minOutcomes is the number of outcomes for which there is always room.
	minOutcomes = 128

	// The numbers of expired entries that a write and an empty command remove from one
	// cache. They bound the time that a command takes.
	expiriesPerWrite = 4
	expiriesPerTick  = 2048

	// The limits of one page of a scan.
	maxPageBytes  = 128 << 10
	maxPageVisits = 16 << 10

	treeDegree = 16
)

// A machine is the state that Raft replicates: the entries of all linearizable caches,
// and the outcomes of recent writes. It implements [group.Machine]. It does no I/O and
// reads no clock, so every voter reaches the same state.
type machine struct {
	now       time.Duration // log's time at the latest command
	timestamp uint64        // timestamp of the latest version
	tables    map[string]*table
	bytes     int64 // sum over the tables

	// A retried write gets the outcome of its first attempt.
	outcomes map[uint64]*outcome // by operation ID
	history  []*outcome          // oldest first
	// forgotten is the log index of the latest outcome that has been removed, and
	// forgottenRetry is the same for the outcomes of retries and aborts.
	forgotten, forgottenRetry uint64
}

// A table holds the entries of one cache. Its trees are copied on write.
type table struct {
	byCursor *btree.BTreeG[*entry]
	byExpiry *btree.BTreeG[*entry] // only the entries that expire
	bytes    int64
	inUse    bool // whether the cache has had writes other than restores
}

// An entry is immutable once it is in a table.
type entry struct {
	protocol.Cursor
	version    version.Version
	expires    time.Duration // on the log's clock, or 0 for never
	value      []byte
	extensions wire.Extensions
	codecID    uint16
}

// An outcome is the result of a write. It is immutable.
type outcome struct {
	op, index uint64
	at        time.Duration
	version   version.Version
	counter   protocol.Counter // result of an increment, with the TTL that it had then
	err       error
	retry     bool
}

var (
	errAborted   = fmt.Errorf("%w: write aborted by its coordinator", protocol.ErrUnavailable)
	errCacheFull = fmt.Errorf("%w: it has reached Options.MaxBytes", protocol.ErrFull)
	errShareFull = fmt.Errorf("%w: it has used its share of the smallest member's Config.MaxBytes", protocol.ErrFull)
)

func newMachine() *machine {
	return &machine{tables: make(map[string]*table), outcomes: make(map[uint64]*outcome)}
}

func newTable() *table {
	return &table{
		byCursor: btree.NewG(treeDegree, func(a, b *entry) bool { return a.Compare(b.Cursor) < 0 }),
		byExpiry: btree.NewG(treeDegree, func(a, b *entry) bool {
			return a.expires < b.expires || (a.expires == b.expires && a.Compare(b.Cursor) < 0)
		}),
	}
}

func cursorOf(k protocol.CacheKey) protocol.Cursor {
	return protocol.Cursor{Hash: ring.Hash(ring.Keyspace(k.Cache), k.Key), Key: k.Key}
}

// newEntry returns a copy of e whose TTL starts at now.
func newEntry(e *protocol.LinearEntry, now time.Duration) *entry {
	stored := &entry{
		Cursor: cursorOf(e.CacheKey), version: e.Version,
		value: bytes.Clone(e.Value), extensions: e.Extensions, codecID: e.CodecID,
	}
	if e.TTL != 0 {
		stored.expires = now + e.TTL
	}
	return stored
}

// toWire returns e with the TTL that remains at now. The result shares e's value.
func (e *entry) toWire(cache string, now time.Duration) protocol.LinearEntry {
	return protocol.LinearEntry{
		Cache: cache, Key: e.Key, Version: e.version,
		CodecID: e.codecID, TTL: e.ttl(now), Value: e.value, Extensions: e.extensions,
	}
}

func (e *entry) ttl(now time.Duration) time.Duration {
	if e.expires == 0 {
		return 0
	}
	return max(e.expires-now, 1)
}

// expired reports whether e, which may be nil, has expired at the given time.
func (e *entry) expired(now time.Duration) bool {
	return e != nil && e.expires != 0 && e.expires <= now
}

// size returns the memory of e, which may be nil.
func (e *entry) size() int64 {
	if e == nil {
		return 0
	}
	return int64(entryOverhead + len(e.Key) + max(len(e.value), minValueBytes) + len(e.extensions))
}

// Apply implements [group.Machine]. The result of a write is an *outcome. It is nil if
// the write was not executed, because it may repeat a write whose outcome is forgotten.
func (m *machine) Apply(g *protocol.Group, index uint64, now time.Duration, command []byte) any {
	m.now = max(m.now, now)
	m.forgetOutcomes(max(g.Capacity/16/outcomeBytes, minOutcomes))
	if len(command) == 0 {
		for _, t := range m.tables {
			m.removeExpired(t, expiriesPerTick)
		}
		return nil
	}
	c, err := protocol.ReadLinearCommand(command)
	if err != nil {
		panic(err) // The leader has encoded the command. Package group recovers.
	}
	if known := m.outcomes[c.OpID]; known != nil {
		return known
	}
	// Do not execute a write whose own outcome may have been forgotten. A delayed
	// first attempt has an outcome only if its retry or abort was committed first.
	mayBeForgotten := c.After.Index < m.forgottenRetry || (c.Retry && c.After.Index < m.forgotten)
	if c.Action != protocol.LinearAbort && mayBeForgotten {
		return nil
	}
	if c.Increment {
		m.timestamp += protocol.MaxCombined // See version.Version.Before.
	}
	m.timestamp = max(m.timestamp+1, c.Timestamp)
	o := &outcome{op: c.OpID, index: index, at: m.now, retry: c.Retry}
	v := version.InConsensusGroup(g.Founded, group.LogNumber(g.Generation), m.timestamp)
	o.counter, o.err = m.write(&c, v, g.Capacity)
	if o.err == nil {
		o.version = v
	}
	m.remember(o)
	return o
}

// write executes a command that creates the version v.
func (m *machine) write(c *protocol.LinearCommand, v version.Version, capacity int64) (n protocol.Counter, err error) {
	t := m.table(c.Cache)
	m.removeExpired(t, expiriesPerWrite)
	next := newEntry(&c.LinearEntry, m.now)
	old, _ := t.byCursor.Get(next)
	if old.expired(m.now) {
		m.replace(t, old, nil)
		old = nil
	}
	var current entry
	if old != nil {
		current = *old
	}
	switch {
	case c.Action == protocol.LinearAbort:
		return n, errAborted
	case c.Cond && c.Version != current.version, c.Action == protocol.LinearRestore && t.inUse:
		return n, protocol.ErrConflict
	case c.Action == protocol.LinearClear:
		m.bytes -= t.bytes
		*t = *newTable()
	case c.Action == protocol.LinearDelete:
		m.replace(t, old, nil)
	default:
		next.version = v
		if c.KeepTTL && old != nil {
			next.expires = old.expires
			next.extensions = protocol.InheritWallExpiry(c.Extensions, old.extensions)
		}
		if c.DerivesValue() {
			if next.codecID, next.value, err = c.Apply(old != nil, current.codecID, current.value); err != nil {
				return n, err
			}
		}
		if err := m.makeRoom(t, c, next.size()-old.size(), capacity); err != nil {
			return n, err
		}
		m.replace(t, old, next)
		if c.Increment {
			n.Value, _ = protocol.ParseCounter(next.codecID, next.value)
			n.TTL = next.ttl(m.now)
		}
	}
	t.inUse = t.inUse || c.Action != protocol.LinearRestore
	return n, nil
}

// makeRoom removes expired entries until t may grow by the given number of bytes. It
// returns ErrFull if that is not enough. A write that needs no more memory always
// succeeds, so a lock can be renewed even if the limits have fallen.
func (m *machine) makeRoom(t *table, c *protocol.LinearCommand, growth, capacity int64) error {
	for growth > 0 && t.bytes+growth > m.limit(t, c, capacity) {
		switch {
		case m.removeExpired(t, 1) > 0:
		case c.MaxBytes != 0 && t.bytes+growth > c.MaxBytes:
			return errCacheFull
		default:
			return errShareFull
		}
	}
	return nil
}

// limit returns the size up to which c may grow t.
//
// The capacity consists of three shares of 5/16 each, and a reserve. A cache may use one
// share, or two if it sets MaxBytes. When the shares are used up, the reserve still gives
// every cache some room.
func (m *machine) limit(t *table, c *protocol.LinearCommand, capacity int64) int64 {
	share := capacity / 16 * 5
	reserve := capacity / 16
	unused := capacity - (m.bytes - t.bytes)
	if c.Action != protocol.LinearRestore { // A backup includes the entries in the reserve.
		unused -= reserve
	}
	return min(cmp.Or(c.MaxBytes, share), 2*share, max(unused, reserve/int64(len(m.tables))))
}

// table returns the table of a cache, creating it if necessary.
func (m *machine) table(cache string) *table {
	t := m.tables[cache]
	if t == nil {
		t = newTable()
		m.tables[cache] = t
	}
	return t
}

// replace replaces the entry of a key. Either entry may be nil.
func (m *machine) replace(t *table, old, next *entry) {
	if old != nil && old.expires != 0 {
		t.byExpiry.Delete(old)
	}
	if next != nil && next.expires != 0 {
		t.byExpiry.ReplaceOrInsert(next)
	}
	if next != nil {
		t.byCursor.ReplaceOrInsert(next)
	} else if old != nil {
		t.byCursor.Delete(old)
	}
	growth := next.size() - old.size()
	t.bytes += growth
	m.bytes += growth
}

// firstToExpire returns the entry with the earliest expiry time, or nil.
func (t *table) firstToExpire() *entry {
	e, _ := t.byExpiry.Min()
	return e
}

// removeExpired removes up to limit expired entries, and returns their number.
func (m *machine) removeExpired(t *table, limit int) (removed int) {
	for ; removed < limit && t.firstToExpire().expired(m.now); removed++ {
		m.replace(t, t.firstToExpire(), nil)
	}
	return removed
}

func (m *machine) remember(o *outcome) {
	m.outcomes[o.op] = o
	m.history = append(m.history, o)
}

// forgetOutcomes removes the outcomes that are too old or exceed the given number.
func (m *machine) forgetOutcomes(limit int64) {
	for len(m.history) > 0 && (m.now-m.history[0].at >= outcomeTTL || int64(len(m.history)) > limit) {
		delete(m.outcomes, m.history[0].op)
		m.forgotten = m.history[0].index
		if m.history[0].retry {
			m.forgottenRetry = m.forgotten
		}
		m.history[0] = nil
		m.history = m.history[1:]
	}
}

// A query reads the machine on the leader. The request arrived at the time start, and
// TTLs are relative to now. A query returns false if its result depends on an expiry that
// is not committed yet. The next leader's clock may be behind, so reporting that expiry
// could make the entry reappear.
type query func(m *machine, start, now time.Duration) (protocol.LinearResponse, bool)

// getQuery returns a query for the entry of a key.
func getQuery(k protocol.CacheKey) query {
	return func(m *machine, start, now time.Duration) (a protocol.LinearResponse, ok bool) {
		var e *entry
		if t := m.tables[k.Cache]; t != nil {
			e, _ = t.byCursor.Get(&entry{Cursor: cursorOf(k)})
		}
		if e == nil || e.expired(m.now) {
			return a, true
		}
		a.Entries = []protocol.LinearEntry{e.toWire(k.Cache, now)}
		return a, !e.expired(start)
	}
}

// scanQuery returns a query for one page of a cache.
func scanQuery(q protocol.LinearScan) query {
	return func(m *machine, start, now time.Duration) (a protocol.LinearResponse, ok bool) {
		cache := q.From.Cache
		for name := range m.tables {
			if name > cache && (a.Next.Cache == "" || name < a.Next.Cache) {
				a.Next.Cache = name
			}
		}
		t := m.tables[cache]
		if t == nil || t.firstToExpire().expired(start) {
			return a, t == nil
		}
		a.Count = int64(t.byCursor.Len())
		a.InUse = t.inUse
		size := 0
		visits := 0
		t.byCursor.AscendGreaterOrEqual(&entry{Cursor: q.From.Cursor}, func(e *entry) bool {
			visits++
			if len(a.Entries) == q.Limit || size >= maxPageBytes || visits > maxPageVisits {
				a.Next = protocol.LinearCursor{Cache: cache, Cursor: e.Cursor}
				return false
			}
			found := e.toWire(cache, now)
			if strings.HasPrefix(e.Key, q.Prefix) {
				if !q.Values {
					found.Value = nil
				}
				a.Entries = append(a.Entries, found)
				size += len(cache) + len(e.Key) + len(found.Value)
			}
			return true
		})
		return a, true
	}
}

// NextExpiry implements [group.Machine].
func (m *machine) NextExpiry() (at time.Duration) {
	if len(m.history) > 0 {
		at = m.history[0].at + outcomeTTL
	}
	for _, t := range m.tables {
		if e := t.firstToExpire(); e != nil {
			at = protocol.Earlier(at, e.expires)
		}
	}
	return at
}

// InUse implements [group.Machine].
func (m *machine) InUse() bool { return len(m.tables) > 0 }

// Bytes implements [group.Machine].
func (m *machine) Bytes() int64 { return m.bytes + int64(len(m.history))*outcomeBytes }

// Clone implements [group.Machine].
func (m *machine) Clone() group.Machine {
	c := *m
	c.tables = make(map[string]*table)
	c.outcomes = maps.Clone(m.outcomes)
	c.history = slices.Clone(m.history)
	for name, t := range m.tables {
		c.tables[name] = &table{t.byCursor.Clone(), t.byExpiry.Clone(), t.bytes, t.inUse}
	}
	return &c
}

// The kinds of records in a snapshot. The values are part of the wire format.
const (
	recordHeader = iota
	recordOutcome
	recordTable
	recordEntry
)

// Records implements [group.Machine].
func (m *machine) Records() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		b := wire.AppendUint64(wire.AppendDuration([]byte{recordHeader}, m.now), m.timestamp)
		more := yield(wire.AppendUvarint(wire.AppendUvarint(b, m.forgotten), m.forgottenRetry))
		for _, o := range m.history {
			b = wire.AppendUvarint(wire.AppendUint64(append(b[:0], recordOutcome), o.op), o.index)
			b = protocol.AppendVersion(wire.AppendBool(wire.AppendDuration(b, o.at), o.retry), o.version)
			b = protocol.AppendError(o.counter.Append(b), o.err)
			more = more && yield(b)
		}
		for _, name := range slices.Sorted(maps.Keys(m.tables)) {
			t := m.tables[name]
			more = more && yield(wire.AppendBool(wire.AppendString(append(b[:0], recordTable), name), t.inUse))
			t.byCursor.Ascend(func(e *entry) bool {
				sent := e.toWire(name, e.expires)
				b = wire.AppendDuration(sent.Append(append(b[:0], recordEntry)), e.expires)
				more = more && yield(b)
				return more
			})
		}
	}
}

// Load implements [group.Machine].
func (m *machine) Load(records []byte) error {
	r := wire.NewReader(records)
	for r.Err() == nil && r.Len() > 0 {
		switch r.Byte() {
		case recordHeader:
			m.now = r.Duration()
			m.timestamp = r.Uint64()
			m.forgotten = r.Uvarint()
			m.forgottenRetry = r.Uvarint()
		case recordOutcome:
			m.remember(&outcome{
				op: r.Uint64(), index: r.Uvarint(), at: r.Duration(), retry: r.Bool(),
				version: protocol.ReadVersion(&r), counter: protocol.ReadCounter(&r), err: protocol.ReadError(&r),
			})
		case recordTable:
			t := m.table(r.String(protocol.MaxCacheName))
			t.inUse = r.Bool()
		case recordEntry:
			sent := protocol.ReadLinearEntry(&r)
			e := newEntry(&sent, 0)
			e.expires = r.Duration()
			m.replace(m.table(sent.Cache), nil, e)
		default:
			r.Fail("unknown snapshot record")
		}
	}
	return r.End()
}
