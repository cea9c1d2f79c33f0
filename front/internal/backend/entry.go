package backend

import (
	"math"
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
	if latest := time.UnixMilli(math.MaxInt64); e.Expires.After(latest) {
		entry.Expires = latest // Go code can set a time that Redis cannot represent.
	}
	if ok {
		entry.CASUnique = CASUniqueOf(&entry.Item, e.Version)
	}
	return entry
}

// RemainingTTL returns the time until the item expires, or 0 if it never
// expires.
func (entry *Entry) RemainingTTL() time.Duration {
	if entry.Expires.IsZero() {
		return 0
	}
	return max(TimeLeft(time.Now(), entry.Expires), 1)
}

// TimeLeft returns the TTL to report at the time now for an item that expires at the
// given time. The result is between 0 and MaxTTL.
func TimeLeft(now, expires time.Time) time.Duration { return min(max(expires.Sub(now), 0), MaxTTL) }

// A Lifetime specifies when an item expires. The zero value means that the item
// never expires.
type Lifetime struct {
	TTL      time.Duration // time to live, or 0 for no expiry
	Expired  bool          // whether the expiry time is already past
	Deadline time.Time     // absolute expiry time, if the client gave one
}

// option returns the option that gives a written item this lifetime.
func (l *Lifetime) option() peercache.SetOption {
	if l.Deadline.IsZero() {
		return peercache.WithTTL(l.TTL)
	}
	return peercache.WithExpiry(l.Deadline)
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
// flags of the item in entry. The MetaStale and MetaWon bits and any explicit CAS
// unique are not carried over.
func (entry *Entry) WithValue(value []byte) Item {
	return Item{Value: value, Flags: entry.Flags, Lease: MetaState{State: entry.Lease.State & MetaBinaryKey}}
}

// MaxTTL is the upper limit to which TTLs from Redis and HTTP clients are
// clamped.
const MaxTTL = protocol.MaxTTL
