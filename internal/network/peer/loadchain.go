package peer

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// A loader that requests the key it is loading would deadlock, even if the
// request goes through other loaders or other nodes. To detect such cycles, a
// loader's context records all enclosing loader calls, and requests to peers
// carry that chain.
//
// A call is identified by its whole set of keys. A batch loader may well read a
// key of its own batch, because another key of the batch can depend on that key.

// maxChainLen is the maximum number of hashes that a request carries. The
// innermost loads are kept.
const maxChainLen = wire.MaxChain / 8

// A LoadChain is the stack of loads that enclose a call, innermost first. A nil
// *LoadChain is an empty chain.
type LoadChain struct {
	// NeededBy is the deadline of the call for which the innermost load is a direct query,
	// or zero. The loader's context lasts longer, but its reads must not wait as long.
	NeededBy time.Time

	// yield implements Yield. It is nil if the innermost load runs on another node.
	yield func() (resume func())
	outer *LoadChain // enclosing load, or nil
	// returned is set once the innermost loader has returned. It may have kept its context.
	returned atomic.Bool

	// Most loaders read no key, so the hashes of a local call are computed on first use.
	keyspace uint64
	keys     []string // nil if the innermost load runs on another node
	once     sync.Once
	hashes   []uint64 // hashes of loader calls and of their caches
}

type chainKey struct{}

// ChainFromContext returns the load chain in ctx, or nil if ctx does not belong
// to a running loader.
func ChainFromContext(ctx context.Context) *LoadChain {
	c, _ := ctx.Value(chainKey{}).(*LoadChain)
	return c.ifRunning()
}

// ifRunning returns c, or nil if its innermost loader has returned. The enclosing loads can
// then no longer be waiting for a read with that chain either.
func (c *LoadChain) ifRunning() *LoadChain {
	if c == nil || c.returned.Load() {
		return nil
	}
	return c
}

// WithLoad returns the context for a loader call. It adds the call to the
// context's load chain. yield implements [LoadChain.Yield] for the call. The caller must not
// modify keys, and must call [LoadChain.End] when the loader has returned.
func WithLoad(ctx context.Context, yield func() (resume func()), keyspace uint64, keys ...string) context.Context {
	c := &LoadChain{yield: yield, outer: ChainFromContext(ctx), keyspace: keyspace, keys: keys}
	return context.WithValue(ctx, chainKey{}, c)
}

// End records that the innermost loader has returned.
func (c *LoadChain) End() { c.returned.Store(true) }

// innermostHashes returns the hashes of the innermost load, or all hashes of a chain that a
// peer has sent.
func (c *LoadChain) innermostHashes() []uint64 {
	if c.keys != nil {
		c.once.Do(func() { c.hashes = []uint64{hashCall(c.keyspace, c.keys), c.keyspace} })
	}
	return c.hashes
}

// WithBatchOfOne is like WithLoad, for a call of a batch function with a single key. The
// function may read that key with another function, as it may in a larger batch, so
// Contains does not find the call.
func WithBatchOfOne(ctx context.Context, yield func() (resume func()), keyspace uint64, key string) context.Context {
	return WithLoad(ctx, yield, keyspace, key, key)
}

// ContainsBatchOfOne reports whether WithBatchOfOne has added key to the chain.
func (c *LoadChain) ContainsBatchOfOne(keyspace uint64, key string) bool {
	return c.Contains(keyspace, key, key)
}

// hashCall returns a hash of a set of keys that does not depend on their order.
func hashCall(keyspace uint64, keys []string) (sum uint64) {
	for _, key := range keys {
		sum += ring.KeyID(keyspace, key)
	}
	return sum
}

// Yield is called when a loader may have to wait for another load. It releases
// the concurrency slot of the innermost load, so that other loads can run. The
// caller must call resume when the wait is over.
func (c *LoadChain) Yield() (resume func()) {
	if c == nil || c.yield == nil {
		return func() {}
	}
	return c.yield()
}

// Contains reports whether the chain has a loader call for exactly these keys.
func (c *LoadChain) Contains(keyspace uint64, keys ...string) bool {
	return c != nil && c.has(hashCall(keyspace, keys))
}

// ContainsCache reports whether the chain has any loader call of a cache.
func (c *LoadChain) ContainsCache(keyspace uint64) bool { return c.has(keyspace) }

func (c *LoadChain) has(hash uint64) bool {
	for ; c != nil; c = c.outer.ifRunning() {
		if slices.Contains(c.innermostHashes(), hash) {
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
	hashes := make([]uint64, 0, maxChainLen)
	b := make([]byte, 0, 8*maxChainLen)
	for ; c != nil; c = c.outer.ifRunning() {
		for _, hash := range c.innermostHashes() {
			if len(hashes) < maxChainLen && !slices.Contains(hashes, hash) {
				hashes = append(hashes, hash)
				b = binary.BigEndian.AppendUint64(b, hash)
			}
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

// WithChain returns a context that holds the load chain c, which may be nil.
func WithChain(ctx context.Context, c *LoadChain) context.Context {
	if c == nil {
		return ctx
	}
	return context.WithValue(ctx, chainKey{}, c)
}
