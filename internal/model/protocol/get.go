package protocol

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Modes of an OpGet.
const (
	// GetLookup returns the entry in the receiver's local store, even if it is
	// a tombstone.
	GetLookup uint8 = iota
	// GetStored returns the entry that the key's owners store, without loading
	// it on a miss.
	GetStored
	// GetLoad is like GetStored, but runs the loader on a miss.
	GetLoad
	// GetBeforeLoad is like GetLookup, but waits for a load that is in flight.
	// A member sends a request in this mode before it runs its own loader for
	// the key.
	GetBeforeLoad
)

// An Intent tells an owner which entries satisfy a read, and what to do if the
// key has no such entry. The values are part of the wire format and must not
// change.
type Intent uint8

const (
	// WantFresh accepts only an entry that is within its TTL.
	WantFresh Intent = iota
	// AcceptStale also accepts a stale value, which the caller keeps as its
	// fallback while it repeats the read with HaveFallback.
	AcceptStale
	// HaveFallback is like WantFresh, but for a caller that has a fallback. The
	// read fails without waiting for a load if the last load of the key has failed.
	HaveFallback
	// RefreshIfDue starts a low-priority load if the value is stale or due for a
	// refresh. The reply does not wait for the load, unless the load is delegated.
	RefreshIfDue
	// RefreshNow starts a new load regardless of the entry and of any backoff.
	RefreshNow
)

// IsRefresh reports whether the read must reach the loader even if the key has
// a fresh entry.
func (i Intent) IsRefresh() bool { return i == RefreshIfDue || i == RefreshNow }

// A ReadPolicy controls how a read treats stale values and slow loads. The zero
// value is the policy of a plain read.
type ReadPolicy struct {
	Intent Intent
	// StaleTimeout is how long after the start of a load the read stops waiting
	// for it, or 0 for no limit. It is used only with HaveFallback.
	StaleTimeout time.Duration
}

// AcceptsStale reports whether a stale value satisfies the read.
func (p ReadPolicy) AcceptsStale() bool { return p.Intent == AcceptStale }

func (p ReadPolicy) append(b []byte) []byte {
	if b = wire.AppendByte(b, uint8(p.Intent)); p.Intent == HaveFallback {
		b = wire.AppendDuration(b, p.StaleTimeout)
	}
	return b
}

func readPolicy(r *wire.Reader) (p ReadPolicy) {
	switch p.Intent = Intent(r.Byte()); {
	case p.Intent == HaveFallback:
		p.StaleTimeout = readLifetime(r)
	case p.Intent > RefreshNow:
		r.Fail("unknown read intent")
	}
	return p
}

// A Get is the body of an OpGet.
type Get struct {
	Mode uint8
	// CanLoad is set if the requester has a loader, so that the receiver may
	// delegate the load to it.
	CanLoad bool
	// FromOwner is set if the requester is itself an owner of the key. Such a
	// requester queries the owners that rank higher in the owner list directly,
	// so the receiver does not need to query them.
	FromOwner bool
	// Lease is set if the requester wants to keep a near copy of the value. The
	// reply is ReplyLeased if the receiver grants a lease.
	Lease  bool
	Policy ReadPolicy
	Cache  string
	Key    string
}

// LocalOnly reports whether the request must be served from the receiver's
// local store alone.
func (g *Get) LocalOnly() bool { return g.Mode != GetStored && g.Mode != GetLoad }

// Append appends the body of an OpGet.
func (g *Get) Append(b []byte) []byte {
	b = slices.Grow(b, 5+2*5+len(g.Cache)+len(g.Key))
	b = wire.AppendByte(b, g.Mode)
	b = wire.AppendBool(b, g.CanLoad)
	b = wire.AppendBool(b, g.FromOwner)
	b = wire.AppendBool(b, g.Lease)
	b = g.Policy.append(b)
	b = wire.AppendString(b, g.Cache)
	return wire.AppendString(b, g.Key)
}

// ReadGet decodes the body of an OpGet.
func ReadGet(body []byte) (Get, error) {
	g, cache, key, err := ParseGet(body)
	g.Cache, g.Key = string(cache), string(key)
	return g, err
}

// ParseGet is like ReadGet, but does not allocate. It leaves g.Cache and g.Key
// empty and returns the cache name and key as slices of body.
func ParseGet(body []byte) (g Get, cache, key []byte, err error) {
	r := wire.NewReader(body)
	g = Get{Mode: r.Byte(), CanLoad: r.Bool(), FromOwner: r.Bool(), Lease: r.Bool(), Policy: readPolicy(&r)}
	cache, key = r.Bytes(MaxCacheName), r.Bytes(MaxKeyBytes)
	if g.Mode > GetBeforeLoad {
		r.Fail("unknown get mode")
	}
	return g, cache, key, r.End()
}

// AppendDelegation appends the body of a ProgressDelegate reply, which asks the
// requester to run the loader. The body is the ID of the singleflight call that
// is waiting for the result.
func AppendDelegation(b []byte, flight uint64) []byte { return wire.AppendUint64(b, flight) }

// A DelegatedResult is the body of an OpDelegatedResult. When an owner has
// asked a requester to run the loader on its behalf, the requester uses this
// message to send the outcome back.
type DelegatedResult struct {
	Cache  string
	Key    string
	Flight uint64
	Loaded Loaded
	// Running is set if the message is only a keepalive for a load that has not
	// finished. Loaded is then the zero value.
	Running bool
}

const (
	delegatedNoStore = 1 << iota
	delegatedIdle
	delegatedRunning
	delegatedPolicy
)

// Encode returns the body of an OpDelegatedResult.
func (m *DelegatedResult) Encode() []byte {
	l := &m.Loaded
	b := wire.AppendString(nil, m.Cache)
	b = wire.AppendString(b, m.Key)
	b = wire.AppendUint64(b, m.Flight)
	b = wire.AppendBool(b, l.Absent)
	b = wire.AppendUint16(b, l.CodecID)
	var options uint8
	if l.TTL < 0 {
		options |= delegatedNoStore
	}
	if l.Idle != 0 {
		options |= delegatedIdle
	}
	if m.Running {
		options |= delegatedRunning
	}
	if l.LoadPolicy != (LoadPolicy{}) {
		options |= delegatedPolicy
	}
	b = wire.AppendByte(b, options)
	b = wire.AppendDuration(b, max(l.TTL, 0))
	if l.Idle != 0 {
		b = wire.AppendDuration(b, l.Idle)
	}
	if options&delegatedPolicy != 0 {
		b = l.LoadPolicy.append(b)
	}
	b = AppendError(b, l.Err)
	return wire.AppendBytes(b, l.Value)
}

// ReadDelegatedResult decodes the body of an OpDelegatedResult.
func ReadDelegatedResult(body []byte) (m DelegatedResult, err error) {
	r := wire.NewReader(body)
	m = DelegatedResult{Cache: r.String(MaxCacheName), Key: r.String(MaxKeyBytes), Flight: r.Uint64()}
	l := &m.Loaded
	l.Absent, l.CodecID = r.Bool(), r.Uint16()
	options := r.Byte()
	m.Running = options&delegatedRunning != 0
	if l.TTL = r.Duration(); options&delegatedNoStore != 0 {
		l.TTL = -1
	}
	if options&delegatedIdle != 0 {
		l.Idle = readIdle(&r)
	}
	if options&delegatedPolicy != 0 {
		l.LoadPolicy = readLoadPolicy(&r)
	}
	l.Err = ReadError(&r)
	l.Value = r.Bytes(MaxValueBytes)
	return m, r.End()
}

// Loaded is the result of running a loader for one key.
type Loaded struct {
	Value   []byte
	CodecID uint16
	// TTL is the time to live. Zero means no expiry, and a negative TTL means
	// that the value must not be cached.
	TTL  time.Duration
	Idle time.Duration // idle TTL, or 0 if there is none
	// Absent is set if the loader returned ErrNotFound. TTL then holds the
	// cache's NegativeTTL, and a TTL of zero means that the "not found" result
	// is not cached.
	Absent  bool
	Decoded any // value as returned by the loader, before encoding
	Err     error
	LoadPolicy
}

// A LoadPolicy tells the primary how to treat the result of a load. It comes
// from the options of the process that ran the loader, which need not be the
// primary. A zero duration disables the feature; see peercache.Options.
type LoadPolicy struct {
	RefreshAfter time.Duration // after jitter
	StaleIfError time.Duration
	SourceLag    time.Duration
	ErrorBackoff time.Duration // set only if the load failed; 0 selects the default
	Tags         Tags
}

func (p *LoadPolicy) append(b []byte) []byte {
	for _, d := range []time.Duration{p.RefreshAfter, p.StaleIfError, p.SourceLag, p.ErrorBackoff} {
		b = wire.AppendDuration(b, d)
	}
	return appendTags(b, p.Tags)
}

func readLoadPolicy(r *wire.Reader) LoadPolicy {
	return LoadPolicy{readLifetime(r), readLifetime(r), readLifetime(r), readLifetime(r), readTags(r)}
}

// A GetMany is the body of an OpGetMany. The reply has a reply code for each
// key, followed by the key's entry or error if there is one. It ends with a
// Grant for each key for which a lease was requested.
type GetMany struct {
	Load   bool // whether the receiver loads the keys that are missing
	Policy ReadPolicy
	Cache  string
	Keys   []string
	// Leases is the number of keys, at the start of Keys, of which the requester
	// wants to keep near copies.
	Leases int
}

// Append appends the body of an OpGetMany.
func (g *GetMany) Append(b []byte) []byte {
	b = wire.AppendBool(b, g.Load)
	b = g.Policy.append(b)
	b = wire.AppendString(b, g.Cache)
	b = wire.AppendUvarint(b, uint64(len(g.Keys)))
	for _, key := range g.Keys {
		b = wire.AppendString(b, key)
	}
	return wire.AppendUvarint(b, uint64(g.Leases))
}

// ReadGetMany decodes the body of an OpGetMany.
func ReadGetMany(body []byte) (GetMany, error) {
	r := wire.NewReader(body)
	g := GetMany{Load: r.Bool(), Policy: readPolicy(&r), Cache: r.String(MaxCacheName)}
	g.Keys = make([]string, r.Count(MaxBatchItems, 1))
	for i := range g.Keys {
		g.Keys[i] = r.String(MaxKeyBytes)
	}
	if leases := r.Uvarint(); leases <= uint64(len(g.Keys)) {
		g.Leases = int(leases)
	} else {
		r.Fail("more leases than keys")
	}
	return g, r.End()
}

// EncodeOwners returns the body of a ReplyNotOwner, which lists the owners of
// the requested key.
func EncodeOwners(owners []ring.Member) []byte {
	b := wire.AppendUvarint(nil, uint64(len(owners)))
	for _, m := range owners {
		b = wire.AppendUint64(b, m.Incarnation)
		b = wire.AppendString(b, m.Addr)
	}
	return b
}

// ReadOwners decodes the body of a ReplyNotOwner.
func ReadOwners(body []byte) ([]ring.Member, error) {
	r := wire.NewReader(body)
	owners := make([]ring.Member, r.Count(2*MaxReplicationFactor, 9))
	for i := range owners {
		owners[i] = ring.Member{Incarnation: r.Uint64(), Addr: r.String(MaxAddrBytes)}
	}
	return owners, r.End()
}
