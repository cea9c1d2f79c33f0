package store

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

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
	m.Expires, m.MaxExpires = e.Expires, e.MaxExpires
	m.Idle = uint32(min(e.Idle, protocol.MaxIdle) / time.Millisecond)
	m.CodecID, m.Flags, m.Frequency = e.CodecID, e.Flags&^flagReports, e.Frequency
}

// EntryOf builds a protocol.Entry from stored metadata and a value. It is the
// inverse of MetaOf, except that the access frequency is not copied.
func EntryOf(m bytestore.Meta, value []byte) protocol.Entry {
	return protocol.Entry{
		Order:      OrderOf(m.Version),
		Expires:    m.Expires,
		Idle:       time.Duration(m.Idle) * time.Millisecond,
		MaxExpires: m.MaxExpires,
		Flags:      m.Flags &^ flagReports,
		CodecID:    m.CodecID,
		Value:      value,
	}
}
