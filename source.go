package peercache

import (
	"context"

	"github.com/peercache/peercache/internal/engine/read"
)

// A Source identifies where [Cache.GetFrom] found a value.
type Source uint8

// The possible sources of a value.
const (
	// SourceNone means that no value was returned.
	SourceNone Source = iota
	// SourceNear is the near cache of decoded values in this process, whether
	// this node or another member owns the key.
	SourceNear
	// SourceStore is the local store of this node, which is an owner of the
	// key.
	SourceStore
	// SourcePeer is another member, which either had the value or loaded it.
	SourcePeer
	// SourceLoad is a loader call in this process, started by this read or by a
	// concurrent read.
	SourceLoad
	// SourceStale is a value past its TTL, returned because its load failed or was
	// too slow; see [Options].StaleIfError.
	SourceStale
)

// String returns "none", "near", "store", "peer", "load" or "stale".
func (s Source) String() string { return read.SourceName(uint8(s)) }

// MarshalText implements [encoding.TextMarshaler], using the names that String
// returns.
func (s Source) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (s *Source) UnmarshalText(text []byte) error {
	source, err := read.ParseSource(string(text))
	if err == nil {
		*s = Source(source)
	}
	return err
}

// GetFrom is like [Cache.Get], but also returns where the value was found, for
// use in logs, metrics or an X-Cache header. If the error is not nil, the
// source is [SourceNone].
func (c *Cache[V]) GetFrom(ctx context.Context, key string) (V, Source, error) {
	v, from, err := c.get(ctx, key, c.core.hasLoader)
	return v, from, orNotFound(from, err)
}
