package protocol

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Modes of opGet.
const (
	GetLookup     uint8 = iota // what this very node holds, tombstones included
	GetStored                  // what the key's owners hold, without loading
	GetLoad                    // that, or what the loader gives
	GetBeforeLoad              // GetLookup by a member that is about to load the key: a load under way is waited for
)

// A Get is the body of opGet.
type Get struct {
	Mode      uint8
	CanLoad   bool // the asker has a loader and may be lent the load
	FromOwner bool // the asker is an owner and asks those before this one by itself
	Cache     string
	Key       string
}

// AsksHere reports whether only what this very node holds is asked for.
func (g *Get) LocalOnly() bool { return g.Mode != GetStored && g.Mode != GetLoad }

// Append appends the body of an OpGet.
func (g *Get) Append(b []byte) []byte {
	b = slices.Grow(b, 3+2*5+len(g.Cache)+len(g.Key))
	b = wire.AppendByte(b, g.Mode)
	b = wire.AppendBool(b, g.CanLoad)
	b = wire.AppendBool(b, g.FromOwner)
	b = wire.AppendString(b, g.Cache)
	return wire.AppendString(b, g.Key)
}

// ReadGet reads the body of an OpGet.
func ReadGet(body []byte) (Get, error) {
	g, cache, key, err := ParseGet(body)
	g.Cache, g.Key = string(cache), string(key)
	return g, err
}

// ParseGet is ReadGet for callers that need no copies: cache and key are parts
// of body.
func ParseGet(body []byte) (g Get, cache, key []byte, err error) {
	r := wire.NewReader(body)
	g = Get{Mode: r.Byte(), CanLoad: r.Bool(), FromOwner: r.Bool()}
	cache, key = r.Bytes(MaxCacheName), r.Bytes(MaxKeyBytes)
	if g.Mode > GetBeforeLoad {
		r.Fail("mode of a get")
	}
	return g, cache, key, r.End()
}

// AppendLend appends the body of a ProgressLend: the flight that the lent load
// belongs to.
func AppendDelegation(b []byte, flight uint64) []byte { return wire.AppendUint64(b, flight) }

// A Lent is the body of OpLent.
type DelegatedResult struct {
	Cache  string
	Key    string
	Flight uint64
	Loaded Loaded
	// Running marks a keepalive: the load has not finished, and Loaded is zero.
	Running bool
}

const (
	delegatedNoStore = 1 << iota
	delegatedIdle
	delegatedRunning
)

// Encode returns the body of an OpLent.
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
	b = wire.AppendByte(b, options)
	b = wire.AppendDuration(b, max(l.TTL, 0))
	if l.Idle != 0 {
		b = wire.AppendDuration(b, l.Idle)
	}
	b = AppendError(b, l.Err)
	return wire.AppendBytes(b, l.Value)
}

// ReadLent reads the body of an OpLent.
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
	l.Err = ReadError(&r)
	l.Value = r.Bytes(MaxValueBytes)
	return m, r.End()
}

// Loaded is what a loader made of a key.
type Loaded struct {
	Value   []byte
	CodecID uint16
	TTL     time.Duration // 0: no expiry; negative: not to be kept
	Idle    time.Duration // how long it lives when nobody reads it; 0: that does not matter
	Absent  bool          // the loader said ErrNotFound; ttl is then NegativeTTL, 0: not to be remembered
	Decoded any           // the value as the loader returned it
	Err     error
}

// AppendGetMany appends the body of OpGetMany: whether keys are to be loaded, and so
// many keys of a cache.
func AppendGetMany(b []byte, load bool, cache string, count int, keys func(yield func(string) bool)) []byte {
	b = wire.AppendBool(b, load)
	b = wire.AppendString(b, cache)
	b = wire.AppendUvarint(b, uint64(count))
	for key := range keys {
		b = wire.AppendString(b, key)
	}
	return b
}

// ReadGetMany reads the body of an OpGetMany.
func ReadGetMany(body []byte) (load bool, cache string, keys []string, err error) {
	r := wire.NewReader(body)
	load, cache = r.Bool(), r.String(MaxCacheName)
	keys = make([]string, r.Count(MaxBatchItems, 1))
	for i := range keys {
		keys[i] = r.String(MaxKeyBytes)
	}
	return load, cache, keys, r.End()
}

// EncodeOwners is the reply that says that others own a key.
func EncodeOwners(owners []ring.Member) []byte {
	b := wire.AppendUvarint(nil, uint64(len(owners)))
	for _, m := range owners {
		b = wire.AppendUint64(b, m.Incarnation)
		b = wire.AppendString(b, m.Addr)
	}
	return b
}

// ReadOwners reads the body of a ReplyNotOwner.
func ReadOwners(body []byte) ([]ring.Member, error) {
	r := wire.NewReader(body)
	owners := make([]ring.Member, r.Count(2*MaxReplicationFactor, 9))
	for i := range owners {
		owners[i] = ring.Member{Incarnation: r.Uint64(), Addr: r.String(MaxAddrBytes)}
	}
	return owners, r.End()
}
