package near

import (
	"hash/maphash"
)

// Hash returns the key hash that the other methods of Cache expect. Unlike the
// placement hash, it is seeded, so an attacker cannot craft keys that all fall
// into one bucket.
func (n *Cache) Hash(key string) uint64 { return maphash.String(n.seed, key) }

// mixHash spreads the bits of a key hash by multiplicative hashing (Knuth, The
// Art of Computer Programming, vol. 3, section 6.4). Starting at the most
// significant bit, 6 bits select the stripe, 5 select the generation counter
// and 7 form the tag. Bits 20 to 39 select the bucket.
func mixHash(hash uint64) uint64 { return hash * 0x9e3779b97f4a7c15 }

func tagOf(mixed uint64) uint64 { return mixed>>46&0x7f | 0x80 }

// tagBits is a mask of the top bit in each of a bucket's seven tag bytes. This
// bit is set in every valid tag.
const tagBits = 0x80808080808080

// matchTag compares a tag with all tags of a bucket at once. In the returned
// mask, the top bit of byte i is set if slot i of the bucket may have the tag.
// There are no false negatives and few false positives.
func matchTag(tags, tag uint64) uint64 {
	const ones = tagBits >> 7
	x := tags ^ tag*ones
	return (x - ones) &^ x & tagBits
}
