package near

import "strings"

// shortKey is the greatest length of a key that an entry holds inline, which saves a cache miss.
const maxShortKey = 23

// A packedKey is a short key and its length in three words, which are compared without a call. Two short keys are equal
// if their packedKeys are. All long keys have the same one, which no short key has.
type packedKey struct{ first, second, rest uint64 }

func pack(key string) packedKey {
	n := len(key)
	length := uint64(n) << 56
	switch {
	case n > maxShortKey:
		return packedKey{rest: (maxShortKey + 1) << 56}
	case n > 16:
		return packedKey{word(key), word(key[8:]), length | word(key[n-8:])>>8}
	case n >= 8:
		return packedKey{word(key), word(key[n-8:]), length}
	}
	for i := range n {
		length |= uint64(key[i]) << (8 * i)
	}
	return packedKey{rest: length}
}

// word returns the first eight bytes of s, little-endian. The compiler makes one load of it.
func word(s string) uint64 {
	_ = s[7]
	return uint64(s[0]) | uint64(s[1])<<8 | uint64(s[2])<<16 | uint64(s[3])<<24 |
		uint64(s[4])<<32 | uint64(s[5])<<40 | uint64(s[6])<<48 | uint64(s[7])<<56
}

// setKey keeps no part of key, which may be a piece of something large.
func (e *Entry) setKey(hash uint64, key string) {
	e.hash, e.short = hash, pack(key)
	if len(key) > maxShortKey {
		e.long = strings.Clone(key)
	}
}

// is reports whether the entry's key is the given one, of which packed was made.
func (e *Entry) hasKey(key string, packed packedKey) bool {
	if len(key) > maxShortKey {
		return e.long == key
	}
	return e.short.first == packed.first && e.short.second == packed.second && e.short.rest == packed.rest
}
