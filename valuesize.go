package peercache

import (
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/heapsize"
	"github.com/peercache/peercache/internal/engine/read"
)

// heapSize returns the number of bytes to charge for v in the near cache.
// encoded is the size of its encoding. v must be newly decoded and not yet
// visible to other goroutines, unless it is a byte slice or a string.
func (c *Cache[V]) heapSize(v V, encoded int) int {
	size, complete := c.sizer.Of(v)
	if !complete {
		// Estimate the parts that could not be measured. Decoded values are
		// typically about twice as large as their encoding.
		size += 2 * encoded
	}
	// A codec may return substrings of one copy of the encoding, all of which
	// then stays alive.
	return max(size, encoded)
}

// replyOverhead is the approximate size in bytes of the fields that precede the
// value in a peer's reply.
const replyOverhead = 64

// nearValue returns the value to put in the near cache for a read that produced
// r and v, and the value's heap size. ok is false if the value cannot be
// cached. hash and generation are the arguments for the near cache's Put.
//
// A value that a loader returned cannot be measured safely, because the
// application and the other callers of the load may be using it. It may also
// keep unrelated memory alive. The near cache therefore gets a decoded copy.
func (c *Cache[V]) nearValue(hash, generation uint64, v V, r *read.Result) (_ V, size int, ok bool) {
	if generation == 0 || c.near.Generation(hash) != generation {
		// Put would fail, so skip the work. This is common, because storing a
		// loaded value advances the key's generation.
		return v, 0, false
	}
	e := &r.Entry
	if p, raw := any(&v).(*[]byte); raw && len(*p) > 0 && len(e.Value) > 0 && &(*p)[0] == &e.Value[0] {
		// The value keeps its whole reply buffer alive; see decodeOwned.
		return v, heapsize.Alloc(replyOverhead+cap(e.Value), false), true
	}
	if r.Decoded != nil && !c.near.Raw {
		var err error
		if v, err = codec.DecodeOf(c.codec, c.codecID, e.CodecID, e.Value); err != nil {
			return v, 0, false
		}
	}
	return v, c.heapSize(v, len(e.Value)), true
}
