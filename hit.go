package peercache

import (
	"context"
	"slices"

	"github.com/peercache/peercache/internal/codec"
	"github.com/peercache/peercache/internal/read"
)

// The way of a hit: the near tier, then the store of this node. Whatever is
// not plain there goes the long way of [Cache.find]. near is the key's hash in
// the near tier, as everywhere here.

// get is Get and Lookup. A key that has no value is no error, and comes from SourceNone.
func (c *Cache[V]) get(ctx context.Context, key string, load bool) (V, Source, error) {
	e, near := c.hits.Near(key)
	if e != nil {
		return c.handOutFrom(SourceNear, c.near.Value(e))
	}
	return c.getPast(ctx, near, key, load)
}

// getPast is get past the near tier.
func (c *Cache[V]) getPast(ctx context.Context, near uint64, key string, load bool) (v V, from Source, err error) {
	var hit read.OwnHit
	var size int
	var ok bool
	if p, raw := any(&v).(*[]byte); raw && c.tag == codec.BytesID {
		// What the store gives is a copy already.
		*p, ok = c.hits.Own(&hit, near, key, nil)
		*p = slices.Clip(*p) // it may be shared by callers that append to it
		size = len(*p)
	} else {
		v, size, ok = c.decodeOwn(&hit, near, key)
	}
	if !ok {
		return c.find(ctx, near, key, load)
	}
	if c.hits.Count(&hit, size) {
		if token, until, ok := c.hits.Token(&hit); ok {
			c.near.Put(near, key, v, size, until, token, hit.Stamp())
			return c.handOutFrom(SourceStore, v)
		}
	}
	return v, SourceStore, nil // it is the caller's alone
}

// decodeOwn reads and decodes what the store holds of a key.
func (c *Cache[V]) decodeOwn(hit *read.OwnHit, near uint64, key string) (v V, size int, ok bool) {
	buf, _ := c.n.buffers.Get().(*readBuffer)
	if buf == nil {
		buf = new(readBuffer)
	}
	defer c.n.buffers.Put(buf)
	data, ok := c.hits.Own(hit, near, key, buf[:0])
	if !ok {
		return v, 0, false
	}
	v, err := codec.Decode(c.codec, data)
	return v, len(data), err == nil
}

// A readBuffer holds an encoded value while it is decoded, unless it is large.
type readBuffer [4 << 10]byte
