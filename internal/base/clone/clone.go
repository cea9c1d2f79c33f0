// Package clone copies lists of strings together with their bytes. The public
// packages use it for arguments whose memory the caller may reuse.
package clone

import "strings"

// Strings returns a copy of list in which each string has its own memory. It
// returns nil if list is empty.
func Strings(list []string) []string {
	copied := append([]string(nil), list...)
	for i, s := range copied {
		copied[i] = strings.Clone(s)
	}
	return copied
}

// Packed is like Strings, but copies all bytes into one allocation. Any one of
// the strings keeps that allocation alive, so a string must be copied again
// before it is stored for a long time.
func Packed(list []string) []string {
	size := 0
	for _, s := range list {
		size += len(s)
	}
	var b strings.Builder
	b.Grow(size)
	copied := append([]string(nil), list...)
	for i, s := range copied {
		b.WriteString(s)
		copied[i] = b.String()[b.Len()-len(s):]
	}
	return copied
}

// InPlace replaces each of the given strings with a copy.
func InPlace(fields ...*string) {
	for _, s := range fields {
		*s = strings.Clone(*s)
	}
}
