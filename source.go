package peercache

import (
	"context"

	"github.com/peercache/peercache/internal/engine/read"
)

// A Source says where a value came from.
type Source uint8

// The sources of a value.
const (
	// SourceNone: there is no value.
	SourceNone Source = iota
	// SourceNear: a decoded copy in this process.
	SourceNear
	// SourceStore: what this node holds as an owner of the key.
	SourceStore
	// SourcePeer: another member, which held it or loaded it.
	SourcePeer
	// SourceLoad: a load in this process, begun by this call or another one.
	SourceLoad
)

// String returns "none", "near", "store", "peer" or "load".
func (s Source) String() string { return read.SourceName(uint8(s)) }

// MarshalText returns the text of String, for JSON.
func (s Source) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText undoes MarshalText.
func (s *Source) UnmarshalText(text []byte) error {
	source, err := read.ParseSource(string(text))
	if err == nil {
		*s = Source(source)
	}
	return err
}

// GetFrom is [Cache.Get] and tells where the value came from, for logs,
// counters and headers such as X-Cache. Beside an error the Source is
// SourceNone.
func (c *Cache[V]) GetFrom(ctx context.Context, key string) (V, Source, error) {
	v, from, err := c.get(ctx, key, c.loads)
	return v, from, orNotFound(from, err)
}
