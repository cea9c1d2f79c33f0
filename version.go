package peercache

import "github.com/peercache/peercache/internal/model/version"

// A Version identifies one state of a key. Each write to a key has a greater
// Version than the writes before it. Versions are totally ordered and can be
// compared with ==. The zero Version represents a key that has no value.
//
// A Version consists of a hybrid logical clock timestamp (Kulkarni et al.,
// "Logical Physical Clocks", 2014) and the incarnation of the member that
// assigned it.
//
// In a [Linearizable] cache, a Version consists of the consensus group, the
// number of its recoveries and the timestamp, and is ordered by them in that
// order. The versions of a key therefore increase for the life of the group,
// whatever the members' clocks show, and can be used as fencing tokens.
type Version struct{ inner version.Version }

// IsZero reports whether v is the zero Version.
func (v Version) IsZero() bool { return v.inner.IsZero() }

// Compare returns -1 if v is older than w, 0 if they are equal, and +1 if v is
// newer than w.
func (v Version) Compare(w Version) int { return v.inner.Compare(w.inner) }

// String returns the version as 32 hexadecimal digits: 12 for the Unix time in
// milliseconds, 4 for the logical counter, and 16 for the member's incarnation.
// In a Linearizable cache, the first 16 digits identify the group and its
// recoveries and start with a digit of 8 or more, and the time and the counter
// follow. The strings sort in the same order as the versions.
func (v Version) String() string { return v.inner.String() }

// MarshalText implements [encoding.TextMarshaler]. The text equals the result
// of String and is suitable for an HTTP ETag.
func (v Version) MarshalText() ([]byte, error) { return v.inner.MarshalText() }

// AppendText implements [encoding.TextAppender].
func (v Version) AppendText(b []byte) ([]byte, error) { return v.inner.AppendText(b) }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (v *Version) UnmarshalText(text []byte) error { return v.inner.UnmarshalText(text) }
