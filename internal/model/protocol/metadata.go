package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// Metadata is the optional part of an entry. The member that loads or writes
// the entry sets it, so that all members treat the entry alike even if their
// options differ. Times are on the node's monotonic clock.
//
// A Metadata is immutable once it is attached to an Entry.
type Metadata struct {
	// StaleAt is the end of the entry's TTL if the entry is kept beyond its TTL,
	// and 0 otherwise. From then until Entry.Expires, the entry is stale. A stale
	// value serves only as a fallback for a failed load.
	StaleAt time.Duration
	// RefreshAt is the time from which a read causes the value to be reloaded, or
	// 0 if the value is never refreshed.
	RefreshAt time.Duration
	// LagEnd is set if the entry may hold outdated data from a lagging source. It
	// is the time at which the source has caught up. Neither the entry nor any
	// value that is computed from it may outlive that time.
	LagEnd time.Duration
	Tags   Tags
	// AsOf is set if the entry's data is older than its version. It is the
	// timestamp with which deletions of the entry's tags are compared.
	AsOf uint64
	// TagEpoch is an epoch of the local tag table in which the entry was known to be
	// valid, or 0; see tagtable.Table.Epoch. It is neither sent nor stored.
	TagEpoch uint64
	// Extensions holds the wall expiry (see Entry.WallExpiry), the Fingerprint, and
	// the fields that a newer build has added. They are stored, replicated and saved in
	// snapshots with the entry.
	Extensions wire.Extensions
}

// MaxMetadataBytes is an upper bound on the encoded size of a Metadata,
// excluding the contents of its extensions.
const MaxMetadataBytes = 3*(10+8) + 8 + 2 + MaxTagsBytes + 2

// OrNil returns a pointer to a copy of m, or nil if m is zero.
func (m Metadata) OrNil() *Metadata {
	if m == (Metadata{}) {
		return nil
	}
	return new(m)
}

// HasLimits reports whether LagEnd or AsOf is set. m may be nil.
func (m *Metadata) HasLimits() bool { return m != nil && (m.LagEnd != 0 || m.AsOf != 0) }

// IsStale reports whether the TTL has ended at the given time. m may be nil.
func (m *Metadata) IsStale(now time.Duration) bool {
	return m != nil && m.StaleAt != 0 && now >= m.StaleAt
}

// IsDue reports whether a refresh is due at the given time. m may be nil.
func (m *Metadata) IsDue(now time.Duration) bool {
	return m != nil && m.RefreshAt != 0 && now >= m.RefreshAt
}

// SetLifetime is like SetExpiry, but also sets the entry's metadata to meta. If
// staleIfError and end are not 0, the entry becomes stale at end and is kept
// for a further staleIfError. An entry with a LagEnd expires by that time, and
// never becomes stale.
func (e *Entry) SetLifetime(now, end, idle, staleIfError time.Duration, meta Metadata) {
	if meta.LagEnd != 0 {
		if meta.LagEnd < end { // LagEnd shortens the TTL, so drop the wall expiry.
			meta.Extensions = meta.Extensions.With(fieldWallExpiry, nil)
		}
		end = Earlier(end, meta.LagEnd)
	} else if end != 0 && staleIfError != 0 {
		meta.StaleAt = end
		end = min(end+min(staleIfError, MaxTTL), now+MaxTTL)
	}
	e.SetExpiry(now, end, idle)
	e.Meta = meta.OrNil()
}

// Tags returns the tags of the entry.
func (e *Entry) Tags() Tags {
	if e.Meta == nil {
		return ""
	}
	return e.Meta.Tags
}

// LagEnd returns Meta.LagEnd, or 0 if the entry has no metadata.
func (e *Entry) LagEnd() time.Duration {
	if e.Meta == nil {
		return 0
	}
	return e.Meta.LagEnd
}

// AsOf returns the timestamp with which deletions of the entry's tags are compared.
func (e *Entry) AsOf() uint64 {
	if e.Meta == nil || e.Meta.AsOf == 0 {
		return e.Version().Timestamp()
	}
	return e.Meta.AsOf
}

// SetTagEpoch sets Meta.TagEpoch in an entry that has just been decoded.
func (e *Entry) SetTagEpoch(epoch uint64) {
	if e.Meta != nil {
		e.Meta.TagEpoch = epoch
	}
}

// Extensions returns the extension fields of the entry.
func (e *Entry) Extensions() wire.Extensions {
	if e.Meta == nil {
		return ""
	}
	return e.Meta.Extensions
}

// FreshUntil returns the time at which the entry expires or becomes stale, or 0
// if it does neither.
func (e *Entry) FreshUntil() time.Duration {
	if e.Meta == nil {
		return e.Expires
	}
	return Earlier(e.Expires, e.Meta.StaleAt)
}

// EndOfTTL is like FreshUntil, but ignores the idle TTL.
func (e *Entry) EndOfTTL() time.Duration {
	if e.Meta == nil {
		return e.HardExpiry()
	}
	return Earlier(e.HardExpiry(), e.Meta.StaleAt)
}

// Earlier returns the earlier of two deadlines, where 0 means no deadline.
func Earlier(a, b time.Duration) time.Duration {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// PayloadSize returns an upper bound on the encoded size of the entry's value
// and metadata.
func (e *Entry) PayloadSize() int {
	if e.Meta == nil {
		return e.ValueLen()
	}
	return e.ValueLen() + MaxMetadataBytes + len(e.Meta.Extensions)
}

func (t *EntryCodec) appendMetadata(b []byte, m *Metadata) []byte {
	return appendTags(t.appendExpiry(t.appendExpiry(b, m.StaleAt), m.RefreshAt), m.Tags)
}

func (t *EntryCodec) readMetadata(r *wire.Reader) Metadata {
	return Metadata{StaleAt: t.readExpiry(r), RefreshAt: t.readExpiry(r), Tags: readTags(r)}
}

// readLifetime decodes a duration and clamps it to [0, MaxTTL].
func readLifetime(r *wire.Reader) time.Duration { return min(max(r.Duration(), 0), MaxTTL) }
