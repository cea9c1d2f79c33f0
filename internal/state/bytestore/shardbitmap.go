package bytestore

import (
	"math/bits"
	"sync/atomic"
)

// A shardBitmap records which segments may contain entries of each shard, so
// that iterating over a shard can skip the other segments. It has one bit per
// shard and segment. A bit is set when a record of the shard is appended to the
// segment, and cleared when a walk finds no live record. Bits are modified
// under the segment's lock and may be read without it.
type shardBitmap struct {
	words    []atomic.Uint64
	segShift uint // log2 of the number of segments
}

func newShardBitmap(g *geometry) shardBitmap {
	return shardBitmap{
		words:    make([]atomic.Uint64, (g.shards*g.segments+63)/64),
		segShift: uint(bits.Len(uint(g.segments - 1))),
	}
}

// bit returns the word and bit offset for a shard and segment.
func (p *shardBitmap) bit(shard uint16, segment int) (word *atomic.Uint64, bit uint) {
	i := uint(shard)<<p.segShift | uint(segment)
	return &p.words[i/64], i % 64
}

func (p *shardBitmap) set(shard uint16, segment int) {
	if w, bit := p.bit(shard, segment); w.Load()>>bit&1 == 0 {
		w.Or(1 << bit)
	}
}

func (p *shardBitmap) clear(shard uint16, segment int) {
	w, bit := p.bit(shard, segment)
	w.And(^(uint64(1) << bit))
}

// next returns the index of the first segment at or after from that may contain
// entries of shard. It returns the number of segments if there is none.
func (p *shardBitmap) next(shard uint16, from int) int {
	for all := 1 << p.segShift; from < all; {
		w, bit := p.bit(shard, from)
		if rest := w.Load() >> bit; rest != 0 {
			// The bits after the last segment belong to the next shard.
			return min(from+bits.TrailingZeros64(rest), all)
		}
		from += 64 - int(bit)
	}
	return 1 << p.segShift
}
