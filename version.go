package peercache

import "github.com/peercache/peercache/internal/model/version"

// A Version says which state of a key a value is: each write has a greater one
// than the writes before it. Versions are comparable with == and totally
// ordered. The zero Version is that of an absent key.
//
// A version is a reading of a hybrid logical clock (Kulkarni et al., "Logical
// Physical Clocks", 2014) and the incarnation of the member that made it.
type Version struct{ stamp version.Version }

// IsZero reports whether v is the zero Version.
func (v Version) IsZero() bool { return v.stamp.IsZero() }

// Compare returns -1, 0 or +1 as v is before, equal to or after w.
func (v Version) Compare(w Version) int { return v.stamp.Compare(w.stamp) }

// String returns the version as 32 hexadecimal digits, as MarshalText does: 12 for the
// milliseconds since 1970, 4 for a counter within one, and 16 for the member.
func (v Version) String() string { return v.stamp.String() }

// MarshalText implements [encoding.TextMarshaler]. The text is fit for an
// HTTP ETag.
func (v Version) MarshalText() ([]byte, error) { return v.stamp.MarshalText() }

// AppendText implements [encoding.TextAppender].
func (v Version) AppendText(b []byte) ([]byte, error) { return v.stamp.AppendText(b) }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (v *Version) UnmarshalText(text []byte) error { return v.stamp.UnmarshalText(text) }
