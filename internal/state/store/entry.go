package store

import (
	"cmp"
	"encoding/binary"
	"slices"
	"strings"
	"sync"
	"time"
	"unsafe"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// internalFlags are the flags of a stored entry that are not part of a
// protocol.Entry.
const internalFlags = flagReports | flagMetadata

// OrderOf converts the version of a stored entry to a version.Order.
func OrderOf(v bytestore.Version) version.Order {
	return version.Order{Write: version.FromBytes(v.Write), Load: version.FromBytes(v.Load)}
}

// MetaOf returns the bytestore metadata for e.
func MetaOf(e *protocol.Entry) (m bytestore.Meta) {
	setMeta(&m, e)
	return m
}

func setMeta(m *bytestore.Meta, e *protocol.Entry) {
	e.Order.Write.Put(m.Version.Write[:])
	e.Order.Load.Put(m.Version.Load[:])
	m.Expires = e.Expires
	m.MaxExpires = e.MaxExpires
	m.Idle = uint32(min(e.Idle, protocol.MaxIdle) / time.Millisecond)
	m.CodecID = e.CodecID
	m.Flags = e.Flags &^ internalFlags
	m.Frequency = e.Frequency
	if e.Meta != nil {
		m.Flags |= flagMetadata
	}
}

// EntryOf builds a protocol.Entry from an entry in the bytestore's form. The
// value aliases stored. The access frequency is not copied.
func EntryOf(m bytestore.Meta, stored []byte) protocol.Entry {
	e := protocol.Entry{
		Order:      OrderOf(m.Version),
		Expires:    m.Expires,
		Idle:       time.Duration(m.Idle) * time.Millisecond,
		MaxExpires: m.MaxExpires,
		Flags:      m.Flags &^ internalFlags,
		CodecID:    m.CodecID,
		Value:      stored,
	}
	if HasMetadata(m.Flags) {
		e.Meta = new(protocol.Metadata)
		e.Value, *e.Meta = SplitValue(m.Flags, stored)
		e.Meta.Tags = protocol.Tags(strings.Clone(string(e.Meta.Tags)))
		e.Meta.Extensions = wire.Extensions(strings.Clone(string(e.Meta.Extensions)))
	}
	return e
}

// The bytestore has no field for a protocol.Metadata. An entry that has metadata
// is stored with flagMetadata set, and with this trailer after its value:
//
//	times       8 bytes each for StaleAt and RefreshAt, or empty if both are 0
//	Tags        8 bytes per tag
//	Extensions  often empty
//	limits      8 bytes each for LagEnd and AsOf, or empty if both are 0
//	sizes       1 byte each for the sizes of the four parts above
const (
	flagMetadata = 1 << 4 // internal to this package; never set in a protocol.Entry
	timesBytes   = 16
	limitsBytes  = 16
	sizesBytes   = 4
)

// Assert at compile time that each size fits in one byte.
const _ = uint8(max(protocol.MaxTagsBytes, wire.MaxRecordExtensions))

// A valueBuffer is scratch space for storedValue.
type valueBuffer [4 << 10]byte

var valueBuffers = sync.Pool{New: func() any { return new(valueBuffer) }}

// storedValue returns the bytes to store for e. It copies the value only if e
// has metadata, and then uses buf if that is large enough.
func storedValue(buf []byte, e *protocol.Entry) []byte {
	m := e.Meta
	if m == nil {
		return e.Value
	}
	size := timesBytes + len(m.Tags) + len(m.Extensions) + limitsBytes + sizesBytes
	b := append(slices.Grow(buf[:0], len(e.Value)+size), e.Value...)
	var timesSize, limitsSize byte
	if m.StaleAt != 0 || m.RefreshAt != 0 {
		b = binary.LittleEndian.AppendUint64(b, uint64(m.StaleAt))
		b = binary.LittleEndian.AppendUint64(b, uint64(m.RefreshAt))
		timesSize = timesBytes
	}
	b = append(append(b, m.Tags...), m.Extensions...)
	if m.HasLimits() {
		b = binary.LittleEndian.AppendUint64(b, uint64(m.LagEnd))
		b = binary.LittleEndian.AppendUint64(b, m.AsOf)
		limitsSize = limitsBytes
	}
	return append(b, timesSize, byte(len(m.Tags)), byte(len(m.Extensions)), limitsSize)
}

// HasMetadata reports whether a stored entry with the given flags has a trailer.
func HasMetadata(flags uint8) bool { return flags&flagMetadata != 0 }

// SplitValue separates the stored bytes of an entry into its value and its
// metadata, which is zero if the entry has none. It does not allocate, so the
// tags and extensions are valid only while the stored bytes are unchanged.
func SplitValue(flags uint8, stored []byte) (value []byte, m protocol.Metadata) {
	if !HasMetadata(flags) {
		return stored, m
	}
	last := len(stored) - sizesBytes
	timesSize := int(stored[last])
	tagsSize := int(stored[last+1])
	extensionsSize := int(stored[last+2])
	limitsSize := int(stored[last+3])
	end := last - timesSize - tagsSize - extensionsSize - limitsSize
	trailer := stored[end:]
	if timesSize != 0 {
		m.StaleAt = time.Duration(binary.LittleEndian.Uint64(trailer))
		m.RefreshAt = time.Duration(binary.LittleEndian.Uint64(trailer[8:]))
	}
	lists := unsafe.String(&trailer[timesSize], tagsSize+extensionsSize)
	m.Tags = protocol.Tags(lists[:tagsSize])
	m.Extensions = wire.Extensions(lists[tagsSize:])
	limits := stored[last-limitsSize : last]
	if limitsSize != 0 {
		m.LagEnd = time.Duration(binary.LittleEndian.Uint64(limits))
		m.AsOf = binary.LittleEndian.Uint64(limits[8:])
	}
	return stored[:end:end], m
}

// Freshness tells how an unexpired entry may be used.
type Freshness uint8

const (
	// Fresh means that the entry is within its TTL.
	Fresh Freshness = iota
	// Stale means that the entry is past its TTL; see protocol.Metadata.StaleAt.
	Stale
	// TagDeleted means that one of the entry's tags has been deleted. Such an
	// entry counts as expired: it is never served or copied, but its version still
	// blocks older entries.
	TagDeleted
)

// FreshnessOf returns the freshness of an entry from this node or a peer. It
// does not check e.Expires.
func (s *Store) FreshnessOf(e *protocol.Entry) Freshness {
	if e.Meta == nil {
		return Fresh
	}
	return s.freshness(e.Meta, e.Version().Time)
}

// storedFreshness is like FreshnessOf, but for an entry in the bytestore's form.
func (s *Store) storedFreshness(meta *bytestore.Meta, stored []byte) Freshness {
	if !HasMetadata(meta.Flags) {
		return Fresh
	}
	_, m := SplitValue(meta.Flags, stored)
	return s.freshness(&m, version.FromBytes(meta.Version.Load).Time)
}

func (s *Store) freshness(m *protocol.Metadata, timestamp uint64) Freshness {
	switch {
	case s.Tags.Covers(m.Tags, cmp.Or(m.AsOf, timestamp)):
		return TagDeleted
	case m.IsStale(s.now()):
		return Stale
	default:
		return Fresh
	}
}

// IsHit reports whether a read may be answered with the unexpired entry e. That
// is the case for a fresh value or negative entry, and also for a stale value if
// acceptStale is set.
func (s *Store) IsHit(e *protocol.Entry, acceptStale bool) bool {
	switch s.FreshnessOf(e) {
	case Fresh:
		return !e.IsTombstone()
	case Stale:
		return acceptStale && e.IsValue()
	default:
		return false
	}
}
