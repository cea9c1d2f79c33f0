package near

import "strings"

// maxShortKey is the length of the longest key that is stored inline in an
// Entry. Inline keys save a CPU cache miss.
const maxShortKey = 23

// A packedKey holds a short key and its length in three words, so that keys can
// be compared without a function call. Two short keys are equal if and only if
// their packedKeys are equal. All long keys share one packedKey, which differs
// from that of every short key.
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

// word returns the first eight bytes of s as a little-endian integer. It
// compiles to a single load.
func word(s string) uint64 {
	_ = s[7]
	return uint64(s[0]) | uint64(s[1])<<8 | uint64(s[2])<<16 | uint64(s[3])<<24 |
		uint64(s[4])<<32 | uint64(s[5])<<40 | uint64(s[6])<<48 | uint64(s[7])<<56
}

// setKey sets the entry's hash and key. It copies key, which may be a substring
// of a much larger string.
func (e *Entry) setKey(hash uint64, key string) {
	e.hash = hash
	e.short = pack(key)
	if len(key) > maxShortKey {
		e.long = strings.Clone(key)
	}
}

// hasKey reports whether the entry has the given key. The packed argument must
// be pack(key).
func (e *Entry) hasKey(key string, packed packedKey) bool {
	if len(key) > maxShortKey {
		return e.long == key
	}
	return e.short.first == packed.first && e.short.second == packed.second && e.short.rest == packed.rest
}
