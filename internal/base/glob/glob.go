// Package glob matches keys against the patterns of the Redis KEYS command.
package glob

// Match reports whether key matches a Redis glob pattern. The syntax is:
//
//	?                any single byte
//	*                any sequence of bytes
//	[ab] [a-c] [^a]  character classes
//	\                escapes the next byte
func Match(pattern, key string) bool {
	// For backtracking, star is the pattern offset after the most recent '*',
	// and at is the key offset at which the rest of the pattern was last tried.
	star := -1
	at := 0
	p := 0
	k := 0
	for {
		if p < len(pattern) && pattern[p] == '*' {
			p++
			star = p
			at = k
			continue
		}
		if k == len(key) {
			return p == len(pattern)
		}
		if p < len(pattern) {
			if ok, size := matchByte(pattern[p:], key[k]); ok {
				p += size
				k++
				continue
			}
		}
		if star < 0 {
			return false
		}
		at++
		p = star
		k = at
	}
}

// matchByte reports whether b matches the first element of pattern, and returns
// the length of that element.
func matchByte(pattern string, b byte) (ok bool, size int) {
	switch pattern[0] {
	case '?':
		return true, 1
	case '[':
		return matchClass(pattern, b)
	case '\\':
		if len(pattern) > 1 {
			return pattern[1] == b, 2
		}
	}
	return pattern[0] == b, 1
}

// matchClass reports whether b is in the character class at the start of
// pattern, and returns the length of the class. An unterminated class extends
// to the end of the pattern.
func matchClass(pattern string, b byte) (ok bool, size int) {
	i := 1
	not := i < len(pattern) && pattern[i] == '^'
	if not {
		i++
	}
	for ; i < len(pattern) && pattern[i] != ']'; i++ {
		switch {
		case pattern[i] == '\\' && i+1 < len(pattern):
			i++
			ok = ok || pattern[i] == b
		case i+2 < len(pattern) && pattern[i+1] == '-':
			low := min(pattern[i], pattern[i+2])
			high := max(pattern[i], pattern[i+2])
			ok = ok || (low <= b && b <= high)
			i += 2
		default:
			ok = ok || pattern[i] == b
		}
	}
	return ok != not, min(i+1, len(pattern))
}
