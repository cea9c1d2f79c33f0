package protocol

import "fmt"

// A MemoryLimit is a node's Config.MaxBytes, together with its source.
type MemoryLimit struct {
	Bytes  int64 // 0 if a member has not published its limit
	Source MemorySource
}

// A MemorySource tells how a MemoryLimit was chosen.
type MemorySource uint8

// The sources of a MemoryLimit.
const (
	MemoryConfigured  MemorySource = iota // Config.MaxBytes or Node.SetMaxBytes
	MemoryDefault                         // the fixed default
	MemoryFromCgroup                      // a default that the cgroup's memory limit has lowered
	MemoryFromRuntime                     // a default that GOMEMLIMIT has lowered
)

// String describes the source for logs and errors.
func (s MemorySource) String() string {
	switch s {
	case MemoryConfigured:
		return "configured"
	case MemoryFromCgroup:
		return "default, from the cgroup's memory limit"
	case MemoryFromRuntime:
		return "default, from GOMEMLIMIT"
	default:
		return "default"
	}
}

// IsDefault reports whether the application has left the choice of the limit to
// the node.
func (l MemoryLimit) IsDefault() bool { return l.Source != MemoryConfigured }

// String returns the number of bytes and the source, such as "268435456 (default)".
func (l MemoryLimit) String() string { return fmt.Sprintf("%d (%v)", l.Bytes, l.Source) }

// MaxValueBytes returns the size of the largest value that a node with this limit
// can store.
func (l MemoryLimit) MaxValueBytes() int64 { return l.Bytes / 4 }
