package peer

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// A loader that asks for the key that it loads would wait for itself, also where other loaders
// stand in between, in this process or another one. So the context of a loader says which keys are
// loaded, and for which other loads, and requests to peers carry that.

// mostChain is how many loads a request names, the innermost first.
const maxChainLen = wire.MaxChain / 8

// A LoadChain is the loads under which a call is made.
type LoadChain struct {
	Slot   *task.Slot // of the innermost load, if it runs in this process and is bounded
	hashes []uint64   // of the keys that one call of a loader is for, or of a peer's request
	outer  *LoadChain // nil: none
}

type chainKey struct{}

// ChainOf returns the loads under which a call is made; nil: there are none.
func ChainFromContext(ctx context.Context) *LoadChain {
	c, _ := ctx.Value(chainKey{}).(*LoadChain)
	return c
}

// UnderLoad returns the context for a loader that is called for keys, in a place if it is bounded.
func WithLoad(ctx context.Context, slot *task.Slot, keyspace uint64, keys ...string) context.Context {
	c := &LoadChain{Slot: slot, hashes: make([]uint64, len(keys)), outer: ChainFromContext(ctx)}
	for i, key := range keys {
		c.hashes[i] = ring.Hash(keyspace, key)
	}
	return context.WithValue(ctx, chainKey{}, c)
}

// Waits is called when a loader begins to wait for another key, and what it returns when that is
// over. Meanwhile others may have its place.
func (c *LoadChain) Yield() (resume func()) {
	if c == nil {
		return func() {}
	}
	return c.Slot.Yield()
}

// Has reports whether a key is loaded by one of the loads.
func (c *LoadChain) Contains(keyspace uint64, key string) bool {
	if c == nil {
		return false
	}
	hash := ring.Hash(keyspace, key)
	for ; c != nil; c = c.outer {
		if slices.Contains(c.hashes, hash) {
			return true
		}
	}
	return false
}

// Encode returns the chain as a request carries it.
func (c *LoadChain) Encode() string {
	if c == nil {
		return ""
	}
	b := make([]byte, 0, 8*maxChainLen)
	for ; c != nil; c = c.outer {
		for _, hash := range c.hashes {
			if len(b) == cap(b) {
				return string(b)
			}
			b = binary.BigEndian.AppendUint64(b, hash)
		}
	}
	return string(b)
}

// UnderPeersLoad returns the context for a request that carries a chain.
func WithRemoteChain(ctx context.Context, encoded string) context.Context {
	if encoded == "" {
		return ctx
	}
	c := &LoadChain{}
	for b := []byte(encoded); len(b) >= 8 && len(c.hashes) < maxChainLen; b = b[8:] {
		c.hashes = append(c.hashes, binary.BigEndian.Uint64(b))
	}
	return context.WithValue(ctx, chainKey{}, c)
}
