package protocol

import "fmt"

// The range of protocol versions that this build supports. See "Changing the
// protocol" in docs/design/wire-protocol.md before you change an encoding or
// these constants.
const (
	MinVersion = 4
	MaxVersion = 4
)

// Versions is an inclusive range of protocol versions.
type Versions struct{ Min, Max uint16 }

// Supported returns the versions that this build supports.
func Supported() Versions { return Versions{MinVersion, MaxVersion} }

// Intersect returns the versions that are in both ranges, and reports whether there
// are any.
func (v Versions) Intersect(other Versions) (common Versions, ok bool) {
	common = Versions{max(v.Min, other.Min), min(v.Max, other.Max)}
	return common, common.Min <= common.Max
}

// String formats the range as in "3 to 4".
func (v Versions) String() string { return fmt.Sprintf("%d to %d", v.Min, v.Max) }
