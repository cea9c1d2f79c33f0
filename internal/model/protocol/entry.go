package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// Entry flags. The values are part of the wire format and must not change.
const (
	FlagTombstone = 1 << 0 // the key was deleted
	FlagNegative  = 1 << 1 // the loader reported that the key does not exist
	FlagOmitted   = 1 << 2 // wire only: the value is too large for the receiver, or is unchanged
	flagIdle      = 1 << 3 // wire only: Idle and MaxExpires follow Expires
	flagMetadata  = 1 << 4 // wire only: Meta precedes the value
	flagExtended  = 1 << 5 // wire only: Meta.Extensions precedes the value
	FlagTouched   = 1 << 6 // the last write was a Touch, which kept the value
	flagLimits    = 1 << 7 // wire only: Meta.LagEnd and Meta.AsOf precede the value
)

// Version returns the version that is exposed to callers. For a written value,
// this is the timestamp of the write. For a loaded value, it is the time at
// which the load started.
func (e *Entry) Version() version.Version { return e.Order.Load }

// An Entry is the state that an owner stores for a key: a value, a tombstone or
// a cached "not found" result.
type Entry struct {
	Order version.Order
	// Expires is the time on the node's monotonic clock at which the entry is
	// discarded, or 0 if the entry never expires. The entry may become stale
	// earlier; see FreshUntil.
	Expires time.Duration
	// Idle is the idle TTL. Each read sets Expires to the time of the read plus
	// Idle. If Idle is 0, reads do not affect the expiry. See SetExpiry.
	Idle time.Duration
	// MaxExpires is the limit up to which reads can extend Expires, or 0 if
	// there is no limit. It is used only if Idle is nonzero.
	MaxExpires time.Duration
	Flags      uint8
	Frequency  uint8     // access frequency; see bytestore.Meta.Frequency
	CodecID    uint16    // ID of the codec that encoded Value
	Value      []byte    // compressed if CodecID is codec.CompressedID
	Meta       *Metadata // nil for most entries
}

// SetExpiry sets the entry's expiry. The entry expires at the time given by
// end, or as soon as it has gone unread for the duration given by idle. Both
// now and end are times on the node's monotonic clock. Passing 0 for end or
// idle disables that limit.
func (e *Entry) SetExpiry(now, end, idle time.Duration) {
	e.Expires = end
	e.Idle = idle
	e.MaxExpires = 0
	if idle == 0 {
		return
	}
	e.MaxExpires = end
	e.Expires = now + idle
	if end != 0 {
		e.Expires = min(e.Expires, end)
	}
}

// HardExpiry returns the time at which the entry expires even if it is read
// continuously, or 0 if there is no such time.
func (e *Entry) HardExpiry() time.Duration {
	if e.Idle != 0 {
		return e.MaxExpires
	}
	return e.Expires
}

// IsValue reports whether the entry holds a value, as opposed to a tombstone or
// a cached "not found" result.
func (e *Entry) IsValue() bool { return e.Flags&(FlagTombstone|FlagNegative) == 0 }

// ValueLen returns the length of the value without compression. Size limits apply to
// this length.
func (e *Entry) ValueLen() int { return codec.PlainLen(e.Value, e.CodecID) }

// IsTombstone reports whether the entry records that its key was deleted. A
// tombstone has a version like any write, so that an older value cannot return.
func (e *Entry) IsTombstone() bool { return e.Flags&FlagTombstone != 0 }

// OmitLargeValue returns e as it should be sent to a member whose maximum value
// size is limit bytes. If the value exceeds the limit, the result has no value
// and has FlagOmitted set.
func OmitLargeValue(e Entry, limit int) Entry {
	if e.ValueLen() > limit {
		e.Flags |= FlagOmitted
		e.Value = nil
	}
	return e
}

// AppendSyncEntry appends a SyncEntry record to a sync page.
func (t *EntryCodec) AppendSyncEntry(b []byte, cache string, key []byte, frequency uint8, e *Entry) []byte {
	b = wire.AppendByte(b, SyncEntry)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	b = wire.AppendByte(b, frequency)
	return t.AppendEntry(b, e)
}

// AppendSyncOmitted appends a SyncOmitted record to a sync page, as a
// placeholder for an entry whose value is too large to send.
func (t *EntryCodec) AppendSyncOmitted(b []byte, cache string, key []byte, o version.Order) []byte {
	b = wire.AppendByte(b, SyncOmitted)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	return t.AppendEntry(b, &Entry{Order: o})
}

// AppendSyncExpiry appends a SyncExpiry record to a sync page. The record
// carries an entry's version order and expiry, but not its value.
func (t *EntryCodec) AppendSyncExpiry(
	b []byte, cache string, key []byte, o version.Order, expires time.Duration,
) []byte {
	b = wire.AppendByte(b, SyncExpiry)
	b = wire.AppendString(b, cache)
	b = wire.AppendBytes(b, key)
	return t.AppendEntry(b, &Entry{Order: o, Expires: expires})
}

// ReadSyncRecord decodes the next record of a sync page. Decoding errors are
// reported by r.Err.
func (t *EntryCodec) ReadSyncRecord(r *wire.Reader) (rec SyncRecord) {
	rec.Kind = r.Byte()
	switch rec.Kind {
	case SyncHead:
		rec.Shard = readShard(r)
		rec.VersionVector = readVersionVector(r)
	case SyncAwaiting:
		rec.Shard = readShard(r)
		rec.Awaiting = readIncarnations(r)
	case SyncEntry:
		rec.Cache = r.String(MaxCacheName)
		rec.Key = r.String(MaxKeyBytes)
		rec.Frequency = r.Byte()
		rec.Entry = t.ReadEntry(r)
	case SyncOmitted, SyncExpiry:
		rec.Cache = r.String(MaxCacheName)
		rec.Key = r.String(MaxKeyBytes)
		rec.Entry = t.ReadEntry(r)
	case syncTail, syncLongTail:
		rec.Shard = readShard(r)
		rec.Watermarks.GC.All = ReadVersion(r)
		rec.Watermarks.Clear = readCleared(r)
		rec.Missing = make([]uint64, r.Count(maxEntryHashes, 8))
		for i := range rec.Missing {
			rec.Missing[i] = r.Uint64()
		}
		if rec.Kind == syncLongTail {
			rec.Watermarks.GC.Scoped = readWatermarks(r)
		}
	default:
		r.Fail("unknown sync record kind")
	}
	return rec
}

// AppendItemHead appends one item of an OpApply without the bytes of its value.
// The caller must send the value immediately after the result.
func (t *EntryCodec) AppendItemHead(b []byte, it *ApplyItem) []byte {
	b = wire.AppendString(b, it.Cache)
	b = wire.AppendString(b, it.Key)
	b = wire.AppendUint64(b, it.OpID)
	b = wire.AppendUvarint(b, it.Seq)
	b = wire.AppendUvarint(b, uint64(len(it.Summed)))
	for _, id := range it.Summed {
		b = wire.AppendUint64(b, id)
	}
	b = t.AppendEntryHead(b, &it.Entry)
	if it.IsBareTouch() {
		b = AppendVersion(b, it.Base)
	}
	return b
}

// ReadItem decodes one item of an OpApply.
func (t *EntryCodec) ReadItem(r *wire.Reader) ApplyItem {
	it := ApplyItem{Cache: r.String(MaxCacheName), Key: r.String(MaxKeyBytes), OpID: r.Uint64(), Seq: r.Uvarint()}
	for range r.Count(MaxCombined, 8) {
		it.Summed = append(it.Summed, r.Uint64())
	}
	it.Entry = t.ReadEntry(r)
	if it.IsBareTouch() {
		it.Base = ReadVersion(r)
	}
	return it
}

// An EntryCodec encodes and decodes entries, converting their expiry times
// between this node's monotonic clock and the wire format.
//
// An expiry is sent both as the remaining TTL and as a time on the sender's
// wall clock. The receiver uses the earlier of the two, so that a delayed frame
// does not extend an entry's lifetime. If the offset of the sender's clock is
// unknown, the receiver uses only the remaining TTL. Setting the wall clock on
// either node does not cause entries to expire.
//
// An EntryCodec reads the clocks once, on first use, and applies that reading
// to all entries.
type EntryCodec struct {
	clocks  clocks
	peer    uint64 // sender's incarnation when decoding, or 0 when encoding
	sampled bool
	// elapsed is the sampled reading of this node's monotonic clock.
	elapsed time.Duration
	// wall is the time on the sender's wall clock that corresponds to the
	// elapsed field. When encoding, it is this node's wall clock as advertised
	// to peers.
	wall      time.Time
	wallKnown bool // whether the offset of the peer's wall clock is known
}

// sampleClocks reads the clocks on the first call and has no effect afterwards.
func (t *EntryCodec) sampleClocks() {
	if t.sampled {
		return
	}
	t.sampled = true
	t.elapsed = t.clocks.Elapsed()
	if t.peer == 0 {
		t.wall = t.clocks.Wall(t.elapsed)
		return
	}
	var lead time.Duration
	lead, t.wallKnown = t.clocks.WallOffset(t.peer)
	if t.wallKnown {
		t.wall = time.Unix(0, int64(lead+t.elapsed))
	}
}

// KnowsSenderClock reports whether the offset of the sender's clock is known, so
// that the expiry times of decoded entries do not depend on the delay of the frame.
func (t *EntryCodec) KnowsSenderClock() bool {
	t.sampleClocks()
	return t.wallKnown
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
	d := time.Duration(min(remaining-1, uint64(MaxTTL.Microseconds()))) * time.Microsecond
	return t.localExpiry(d, int64(r.Uint64()))
}

// localExpiry returns the local time of an expiry that was sent as the remaining TTL d
// and as a time on the sender's wall clock.
func (t *EntryCodec) localExpiry(d time.Duration, unixMicro int64) time.Duration {
	t.sampleClocks()
	until := time.UnixMicro(unixMicro)
	if t.wallKnown {
		d = min(d, max(until.Sub(t.wall), 0))
	}
	return max(t.elapsed+d, 1)
}

func readIdle(r *wire.Reader) time.Duration { return min(max(r.Duration(), 0), MaxIdle) }

// AppendEntry appends the wire encoding of e.
func (t *EntryCodec) AppendEntry(b []byte, e *Entry) []byte {
	return append(t.AppendEntryHead(b, e), e.Value...)
}

// AppendEntryHead is like AppendEntry, but omits the bytes of the value, which
// are the last part of the encoding.
func (t *EntryCodec) AppendEntryHead(b []byte, e *Entry) []byte {
	flags := e.Flags
	if e.Idle != 0 {
		flags |= flagIdle
	}
	if e.Meta != nil {
		flags |= flagMetadata
	}
	if e.Meta.HasLimits() {
		flags |= flagLimits
	}
	if e.Extensions() != "" {
		flags |= flagExtended
	}
	b = wire.AppendByte(b, flags)
	b = wire.AppendUint16(b, e.CodecID)
	b = appendOrder(b, e.Order)
	b = t.appendExpiry(b, e.Expires)
	if e.Idle != 0 {
		b = t.appendExpiry(wire.AppendDuration(b, e.Idle), e.MaxExpires)
	}
	if e.Meta != nil {
		b = t.appendMetadata(b, e.Meta)
	}
	if flags&flagLimits != 0 {
		b = wire.AppendUint64(t.appendExpiry(b, e.Meta.LagEnd), e.Meta.AsOf)
	}
	if flags&flagExtended != 0 {
		b = wire.AppendExtensions(b, e.Extensions())
	}
	return wire.AppendUvarint(b, uint64(len(e.Value)))
}

// ReadEntry decodes an entry. The entry's Value aliases the buffer of r.
func (t *EntryCodec) ReadEntry(r *wire.Reader) Entry {
	e := Entry{Flags: r.Byte(), CodecID: r.Uint16()}
	e.Order = readOrder(r)
	e.Expires = t.readExpiry(r)
	if e.Flags&flagIdle != 0 {
		e.Flags &^= flagIdle
		e.Idle = readIdle(r)
		e.MaxExpires = t.readExpiry(r)
		if e.Idle == 0 {
			e.MaxExpires = 0
		}
	}
	var meta Metadata
	if e.Flags&flagMetadata != 0 {
		meta = t.readMetadata(r)
	}
	if e.Flags&flagLimits != 0 {
		meta.LagEnd = t.readExpiry(r)
		meta.AsOf = r.Uint64()
	}
	if e.Flags&flagExtended != 0 {
		meta.Extensions = r.Extensions()
	}
	e.Flags &^= flagMetadata | flagLimits | flagExtended
	e.Meta = meta.OrNil()
	e.Value = r.Bytes(MaxValueBytes)
	return e
}

// NewEntryCodec returns an EntryCodec that uses the clocks c. To decode
// entries, peer must be the incarnation of their sender. To encode entries,
// peer must be 0.
func NewEntryCodec(c clocks, peer uint64) EntryCodec { return EntryCodec{clocks: c, peer: peer} }

// clocks provides the local and remote clock readings that an EntryCodec needs.
type clocks interface {
	Elapsed() time.Duration
	// Wall converts a reading of Elapsed to this node's wall clock, as
	// advertised to peers.
	Wall(elapsed time.Duration) time.Time
	// WallOffset returns a peer's Unix time minus this node's Elapsed time. It
	// returns false if the offset is unknown.
	WallOffset(peer uint64) (time.Duration, bool)
}

// AppendVersion appends the 16-byte wire encoding of v.
func AppendVersion(b []byte, v version.Version) []byte {
	return wire.AppendUint64(wire.AppendUint64(b, v.Time), v.Incarnation)
}

// ReadVersion decodes a version encoded by AppendVersion.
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
