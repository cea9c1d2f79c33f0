package peer

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// A loader that requests the key it is loading would deadlock, even if the
// request goes through other loaders or other nodes. To detect such cycles, a
// loader's context records the keys of all enclosing loads, and requests to
// peers carry that chain.

// maxChainLen is the maximum number of key hashes that a request carries. The
// innermost loads are kept.
const maxChainLen = wire.MaxChain / 8

// A LoadChain is the stack of loads that enclose a call, innermost first. A nil
// *LoadChain is an empty chain.
type LoadChain struct {
	// Slot is the concurrency slot of the innermost load. It is nil if that
	// load runs on another node or has no concurrency limit.
	Slot   *task.Slot
	hashes []uint64   // key hashes of one loader call or peer request
	outer  *LoadChain // enclosing load, or nil
}

type chainKey struct{}

// ChainFromContext returns the load chain in ctx, or nil if ctx does not belong
// to a loader.
func ChainFromContext(ctx context.Context) *LoadChain {
	c, _ := ctx.Value(chainKey{}).(*LoadChain)
	return c
}

// WithLoad returns the context for a loader call. It adds keys to the context's
// load chain, which records the loads that enclose the call. The slot argument
// is the loader's concurrency slot, or nil if loads are not limited.
func WithLoad(ctx context.Context, slot *task.Slot, keyspace uint64, keys ...string) context.Context {
	c := &LoadChain{Slot: slot, hashes: make([]uint64, len(keys)), outer: ChainFromContext(ctx)}
	for i, key := range keys {
		c.hashes[i] = ring.Hash(keyspace, key)
	}
	return context.WithValue(ctx, chainKey{}, c)
}

// Yield is called when a loader waits for another key. It releases the
// concurrency slot of the innermost load, so that other loads can run. The
// caller must call resume when the wait is over.
func (c *LoadChain) Yield() (resume func()) {
	if c == nil {
		return func() {}
	}
	return c.Slot.Yield()
}

// Contains reports whether a load in the chain is loading key.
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

// Encode returns the wire encoding of the chain, truncated to maxChainLen
// hashes.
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

// WithRemoteChain returns a context that holds the encoded load chain from a
// peer's request.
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
