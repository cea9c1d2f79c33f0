package near

import (
	"hash/maphash"
)

// Hash returns the hash of a key that the other methods take. It is not the one
// that places keys: for that one an attacker can make keys that collide, and
// they would share one bucket here.
func (n *Index) Hash(key string) uint64 { return maphash.String(n.seed, key) }

// mixHash spreads a key's hash (Knuth, The Art of Computer Programming 3, 6.4).
// From the top there are 6 bits for the stripe, 5 for the change counter, 7 for
// the tag; 20 bits from bit 20 are the bucket's.
func mixHash(hash uint64) uint64 { return hash * 0x9e3779b97f4a7c15 }

func tagOf(mixed uint64) uint64 { return mixed>>46&0x7f | 0x80 }

// tagBits are the bits that every tag has set.
const tagBits = 0x80808080808080

// matches has the top bit of byte i set if way i may hold the tag: always
// when it does, and seldom when it does not.
func matchTag(tags, tag uint64) uint64 {
	const ones = tagBits >> 7
	x := tags ^ tag*ones
	return (x - ones) &^ x & tagBits
}
