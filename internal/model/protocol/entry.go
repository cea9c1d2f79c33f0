package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Flags of an entry. The numbers are fixed for ever.
const (
	FlagTombstone = 1 << 0 // the key was deleted: nothing is there
	FlagNegative  = 1 << 1 // the loader said that there is nothing
	FlagOmitted   = 1 << 2 // on its way only: there is a value, larger than the receiver keeps
	flagIdle      = 1 << 3 // on its way only: Idle and Last follow Expires
)

// Version is the version of an entry as callers see it: that of a write is
// its stamp, that of a load when it began.
func (e *Entry) Version() version.Version { return e.Order.Load }

// An Entry is what an owner holds of a key.
type Entry struct {
	Order      version.Order
	Expires    time.Duration // on the node's clock; 0: never
	Idle       time.Duration // how long it lives after it was read, which moves Expires; 0: reads do not; see Lives
	MaxExpires time.Duration // where Expires ends up at most, if Idle is not 0; 0: nowhere
	Flags      uint8
	Frequency  uint8  // how well it has earned its place; bytestore.Meta.Heat
	CodecID    uint16 // the codec's id
	Value      []byte
}

// Lives has the entry expire at a moment on the node's clock, and when it was not read for idle. 0:
// neither.
func (e *Entry) SetExpiry(now, end, idle time.Duration) {
	e.Expires, e.Idle, e.MaxExpires = end, idle, 0
	if idle == 0 {
		return
	}
	e.MaxExpires = end
	if e.Expires = now + idle; end != 0 {
		e.Expires = min(e.Expires, end)
	}
}

// End returns when the entry expires though it is read. 0: never.
func (e *Entry) HardExpiry() time.Duration {
	if e.Idle != 0 {
		return e.MaxExpires
	}
	return e.Expires
}

// IsValue reports whether the entry is a value, and not the note that there is
// none.
func (e *Entry) IsValue() bool { return e.Flags&(FlagTombstone|FlagNegative) == 0 }

// IsTombstone reports whether the entry records that its key was deleted. A
// tombstone has a version like any write, so that an older value cannot return.
func (e *Entry) IsTombstone() bool { return e.Flags&FlagTombstone != 0 }

// Omitted returns an entry as it travels to a member that keeps values of so many
// bytes.
func OmitLargeValue(e Entry, limit int) Entry {
	if len(e.Value) > limit {
		e.Flags, e.Value = e.Flags|FlagOmitted, nil
	}
	return e
}

// AppendSyncEntry appends an entry to a page of a sync.
func (t *EntryCodec) AppendSyncEntry(b []byte, cache string, key []byte, frequency uint8, e *Entry) []byte {
	b = wire.AppendByte(b, SyncEntry)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	b = wire.AppendByte(b, frequency)
	return t.AppendEntry(b, e)
}

// AppendSyncOmitted appends what stands for an entry that is too large for a page.
func (t *EntryCodec) AppendSyncOmitted(b []byte, cache string, key []byte, o version.Order) []byte {
	b = wire.AppendByte(b, SyncOmitted)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	return t.AppendEntry(b, &Entry{Order: o})
}

// AppendSyncExpiry appends the expiry of an entry to a page of a sync.
func (t *EntryCodec) AppendSyncExpiry(b []byte, cache string, key []byte, o version.Order, expires time.Duration) []byte {
	b = wire.AppendByte(b, SyncExpiry)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	return t.AppendEntry(b, &Entry{Order: o, Expires: expires})
}

// ReadSyncRecord reads the next record of a page. What is wrong with it is r's error.
func (t *EntryCodec) ReadSyncRecord(r *wire.Reader) (rec SyncRecord) {
	switch rec.Kind = r.Byte(); rec.Kind {
	case SyncHead:
		rec.Shard, rec.VersionVector = readShard(r), readVersionVector(r)
	case SyncAwaiting:
		rec.Shard, rec.Awaiting = readShard(r), readIncarnations(r)
	case SyncEntry:
		rec.Cache, rec.Key, rec.Frequency = r.String(MaxCacheName), r.String(MaxKeyBytes), r.Byte()
		rec.Entry = t.ReadEntry(r)
	case SyncOmitted, SyncExpiry:
		rec.Cache, rec.Key = r.String(MaxCacheName), r.String(MaxKeyBytes)
		rec.Entry = t.ReadEntry(r)
	case syncTail, syncLongTail:
		rec.Shard, rec.Watermarks.GC.All = readShard(r), ReadVersion(r)
		rec.Watermarks.Clear = readCleared(r)
		rec.Missing = make([]uint64, r.Count(maxFingerprints, 8))
		for i := range rec.Missing {
			rec.Missing[i] = r.Uint64()
		}
		if rec.Kind == syncLongTail {
			rec.Watermarks.GC.Scoped = readWatermarks(r)
		}
	default:
		r.Fail("record of a sync")
	}
	return rec
}

// AppendItemHead appends one item of an OpApply, except for the bytes of its value,
// which must follow.
func (t *EntryCodec) AppendItemHead(b []byte, it *ApplyItem) []byte {
	b = wire.AppendString(b, it.Cache)
	b = wire.AppendString(b, it.Key)
	b = wire.AppendUint64(b, it.OpID)
	b = wire.AppendUvarint(b, it.Seq)
	return t.AppendEntryHead(b, &it.Entry)
}

// ReadItem reads one item of an OpApply.
func (t *EntryCodec) ReadItem(r *wire.Reader) ApplyItem {
	return ApplyItem{r.String(MaxCacheName), r.String(MaxKeyBytes), r.Uint64(), r.Uvarint(), t.ReadEntry(r)}
}

// A Timer translates moments between this node's clock and the wire. Expiry
// travels as the time that is left and as a moment on the sender's wall clock;
// the receiver takes the lesser, so that a frame which lay around for a while
// makes nothing live longer, and the former when it does not know the sender's clock.
// Neither side's clock makes anything expire when it is set. A timer takes the time when
// it is first needed, and then for all.
type EntryCodec struct {
	clocks    clocks
	peer      uint64 // the sender of the frame that is read; 0: the frame is written
	sampled   bool
	elapsed   time.Duration // on this node's clock
	wall      time.Time     // on this node's wall clock, as the others know it; when reading, on the peer's
	wallKnown bool          // it is known what the peer's wall clock shows
}

func (t *EntryCodec) sampleClocks() {
	if t.sampled {
		return
	}
	t.sampled, t.elapsed = true, t.clocks.Elapsed()
	if t.peer == 0 {
		t.wall = t.clocks.Wall(t.elapsed)
		return
	}
	var lead time.Duration
	if lead, t.wallKnown = t.clocks.WallOffset(t.peer); t.wallKnown {
		t.wall = time.Unix(0, int64(lead+t.elapsed))
	}
}

func (t *EntryCodec) appendExpiry(b []byte, expires time.Duration) []byte {
	if expires == 0 {
		return wire.AppendUvarint(b, 0)
	}
	t.sampleClocks()
	remaining := max(expires-t.elapsed, 0)
	b = wire.AppendUvarint(b, uint64(remaining.Microseconds())+1)
	return wire.AppendUint64(b, uint64(t.wall.Add(remaining).UnixMicro()))
}

func (t *EntryCodec) readExpiry(r *wire.Reader) (expires time.Duration) {
	remaining := r.Uvarint()
	if remaining == 0 {
		return 0
	}
	t.sampleClocks()
	d := time.Duration(min(remaining-1, uint64(MaxTTL.Microseconds()))) * time.Microsecond
	if until := time.UnixMicro(int64(r.Uint64())); t.wallKnown {
		d = min(d, max(until.Sub(t.wall), 0))
	}
	return max(t.elapsed+d, 1)
}

func readIdle(r *wire.Reader) time.Duration { return min(max(r.Duration(), 0), MaxIdle) }

// AppendEntry appends an entry. Its expiry travels as the time that is left.
func (t *EntryCodec) AppendEntry(b []byte, e *Entry) []byte {
	return append(t.AppendEntryHead(b, e), e.Value...)
}

// AppendEntryHead is AppendEntry but for the bytes of the value, which come last.
func (t *EntryCodec) AppendEntryHead(b []byte, e *Entry) []byte {
	flags := e.Flags
	if e.Idle != 0 {
		flags |= flagIdle
	}
	b = wire.AppendByte(b, flags)
	b = wire.AppendUint16(b, e.CodecID)
	b = appendOrder(b, e.Order)
	b = t.appendExpiry(b, e.Expires)
	if e.Idle != 0 {
		b = t.appendExpiry(wire.AppendDuration(b, e.Idle), e.MaxExpires)
	}
	return wire.AppendUvarint(b, uint64(len(e.Value)))
}

// ReadEntry reads an entry. Its value is a part of what is read, not a copy.
func (t *EntryCodec) ReadEntry(r *wire.Reader) Entry {
	e := Entry{Flags: r.Byte(), CodecID: r.Uint16()}
	e.Order = readOrder(r)
	e.Expires = t.readExpiry(r)
	if e.Flags&flagIdle != 0 {
		e.Flags &^= flagIdle
		e.Idle, e.MaxExpires = readIdle(r), t.readExpiry(r)
		if e.Idle == 0 {
			e.MaxExpires = 0
		}
	}
	e.Value = r.Bytes(MaxValueBytes)
	return e
}

// NewTimer returns what turns expiries into times that are left and back. peer is the incarnation
// that sent what is read; 0: nothing is.
func NewEntryCodec(c clocks, peer uint64) EntryCodec { return EntryCodec{clocks: c, peer: peer} }

// clocks are what a timer has to know of this node's clocks and of others'.
type clocks interface {
	Elapsed() time.Duration
	// Wall returns this node's wall clock at a moment, as others know it.
	Wall(elapsed time.Duration) time.Time
	// Lead returns how far a peer's wall clock is ahead of Elapsed, if that is known.
	WallOffset(peer uint64) (time.Duration, bool)
}

// AppendVersion appends a version.
func AppendVersion(b []byte, v version.Version) []byte {
	return wire.AppendUint64(wire.AppendUint64(b, v.Time), v.Incarnation)
}

// ReadVersion reads a version.
func ReadVersion(r *wire.Reader) version.Version {
	return version.Version{Time: r.Uint64(), Incarnation: r.Uint64()}
}

func appendOrder(b []byte, o version.Order) []byte {
	b = wire.AppendBool(b, o.IsWrite())
	b = AppendVersion(b, o.Write)
	if !o.IsWrite() {
		b = AppendVersion(b, o.Load)
	}
	return b
}

func readOrder(r *wire.Reader) version.Order {
	write := r.Bool()
	w := ReadVersion(r)
	if write {
		return version.OfWrite(w)
	}
	return version.Order{Write: w, Load: ReadVersion(r)}
}
