package glob

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// FuzzMatch compares Match with a simple recursive implementation.
func FuzzMatch(f *testing.F) {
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
		require.Equal(t, matchRecursive(pattern, key), Match(pattern, key), "%q %q", pattern, key)
	})
}

func matchRecursive(pattern, key string) bool {
	switch {
	case pattern == "":
		return key == ""
	case pattern[0] == '*':
		return matchRecursive(pattern[1:], key) || (key != "" && matchRecursive(pattern, key[1:]))
	case key == "":
		return false
	}
	ok, size := matchByte(pattern, key[0])
	return ok && matchRecursive(pattern[size:], key[1:])
}
