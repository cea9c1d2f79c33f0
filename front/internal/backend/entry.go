package backend

import (
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
)

// An Entry is the result of looking up a key in the cache: the item, if there
// is one, and its metadata.
type Entry struct {
	Item
	Found     bool
	CASUnique uint64
	Version   peercache.Version
	Expires   time.Time // zero if the item never expires
}

// NewEntry converts the result of Cache.LookupEntry to an Entry.
func NewEntry(e peercache.Entry[Item], ok bool) Entry {
	entry := Entry{Item: e.Value, Found: ok, Version: e.Version, Expires: e.Expires}
	if ok {
		entry.CASUnique = CASUniqueOf(&entry.Item, e.Version)
	}
	return entry
}

// maxExpiryShift is the amount by which network latency and the offsets between the
// members' clocks can move a stored expiry time.
const maxExpiryShift = time.Second

// WallExpiry returns the expiry time as clients of all members must see it, or the
// zero Time if the item never expires.
//
// A write carries a TTL of at most MaxTTL, so Expires only approximates an absolute
// time that a client gave. The item's Deadline is exact, unless Go code or an idle TTL
// has since changed the expiry.
func (entry *Entry) WallExpiry() time.Time {
	deadline := time.UnixMilli(entry.Deadline)
	// A deadline beyond MaxTTL was stored as a TTL of MaxTTL. Part of that TTL has
	// elapsed since, but decades of it remain.
	clamped := deadline.After(entry.Expires) && time.Until(entry.Expires) > MaxTTL/2
	if clamped || entry.Expires.Sub(deadline).Abs() <= maxExpiryShift {
		return deadline
	}
	return entry.Expires
}

// RemainingTTL returns the time until the item expires, or 0 if it never
// expires.
func (entry *Entry) RemainingTTL() time.Duration {
	if entry.Expires.IsZero() {
		return 0
	}
	return max(time.Until(entry.Expires), 1)
}

// A Lifetime specifies when an item expires. The zero value means that the item
// never expires.
type Lifetime struct {
	TTL      time.Duration // time to live, or 0 for no expiry
	Expired  bool          // whether the expiry time is already past
	Deadline time.Time     // absolute expiry time, if the client gave one
}

// Remaining returns the TTL to use for a write that starts now, or 0 for no
// expiry. If the client gave an absolute expiry time, the TTL is recomputed so
// that time spent on the request does not postpone the expiry.
func (l *Lifetime) Remaining() time.Duration {
	if l.Deadline.IsZero() {
		return l.TTL
	}
	return min(max(time.Until(l.Deadline), 1), MaxTTL)
}

// UnixDeadline returns the value of Item.Deadline for an item with this lifetime.
func (l *Lifetime) UnixDeadline() int64 {
	if l.Deadline.IsZero() {
		return 0
	}
	return l.Deadline.UnixMilli()
}

// A Mutation is the change that DB.Update applies to a key. The zero value
// leaves the key unchanged.
type Mutation struct {
	Action Action
	Item   Item
	Life   Lifetime // expiry of the new item, for Replace
}

// ReplaceWith returns the mutation that stores an item with a new lifetime.
func ReplaceWith(it Item, life Lifetime) Mutation { return Mutation{Replace, it, life} }

// An Action is the kind of a Mutation.
type Action int

// The actions.
const (
	Keep           Action = iota // leave the key unchanged
	Replace                      // replace the item and its TTL
	ReplaceKeepTTL               // replace the item but keep its TTL
	Delete                       // delete the key
)

// WithValue returns a new item that has the given value and keeps the client
// flags of the item in entry. The LeaseStale and LeaseWon bits and any explicit CAS
// unique are not carried over.
func (entry *Entry) WithValue(value []byte) Item {
	return Item{Value: value, Flags: entry.Flags, Lease: Lease{State: entry.Lease.State & LeaseBinary}}
}

// MaxTTL is the upper limit to which TTLs from Redis and HTTP clients are
// clamped.
const MaxTTL = protocol.MaxTTL
