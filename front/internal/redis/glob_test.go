package redis

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// FuzzMatchGlob compares matchGlob with a simple recursive implementation.
func FuzzMatchGlob(f *testing.F) {
	seeds := [][2]string{
		{"a*b?c", "axxbyc"}, {"[a-c]*", "b"}, {"[^a]", "b"}, {`\*`, "*"},
		{"[a", "a"}, {"**a", "a"}, {"*[", "["},
	}
	for _, seed := range seeds {
		f.Add(seed[0], seed[1])
	}
	f.Fuzz(func(t *testing.T, pattern, key string) {
		if len(pattern) > 12 || len(key) > 12 {
			return
		}
		require.Equal(t, matchGlobRecursive(pattern, key), matchGlob(pattern, key), "%q %q", pattern, key)
	})
}

func matchGlobRecursive(pattern, key string) bool {
	switch {
	case pattern == "":
		return key == ""
	case pattern[0] == '*':
		return matchGlobRecursive(pattern[1:], key) || key != "" && matchGlobRecursive(pattern, key[1:])
	case key == "":
		return false
	}
	ok, size := matchByte(pattern, key[0])
	return ok && matchGlobRecursive(pattern[size:], key[1:])
}
