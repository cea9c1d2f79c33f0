package store

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// OrderOf returns the order of an entry that the store holds.
func OrderOf(v bytestore.Version) version.Order {
	return version.Order{Write: version.FromBytes(v.W), Load: version.FromBytes(v.V)}
}

// MetaOf returns what the LRU keeps of an entry beside its value.
func MetaOf(e *protocol.Entry) (m bytestore.Meta) {
	setMeta(&m, e)
	return m
}

func setMeta(m *bytestore.Meta, e *protocol.Entry) {
	e.Order.Write.Put(m.Version.W[:])
	e.Order.Load.Put(m.Version.V[:])
	m.Expires, m.Idle, m.Last = e.Expires, uint32(min(e.Idle, protocol.MaxIdle)/time.Millisecond), e.Last
	m.Tag, m.Flags, m.Heat = e.Tag, e.Flags&^flagReports, e.Heat
}

// EntryOf undoes MetaOf.
func EntryOf(m bytestore.Meta, value []byte) protocol.Entry {
	return protocol.Entry{Order: OrderOf(m.Version), Expires: m.Expires,
		Idle: time.Duration(m.Idle) * time.Millisecond, Last: m.Last, Flags: m.Flags &^ flagReports, Tag: m.Tag, Value: value}
}
