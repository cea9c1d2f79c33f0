package local

import (
	"os"
	"runtime"
	"runtime/debug"

	"github.com/peercache/peercache/internal/base/cgroup"
	"github.com/peercache/peercache/internal/model/protocol"
)

// ProcessLimit returns the memory limit of the process and its source. The limit is
// math.MaxInt64 if there is none. An error means that the cgroup is unreadable; the
// other results are still valid.
//
// GOMEMLIMIT counts only if no cgroup limit is visible. In a container, GOMEMLIMIT
// should already leave room for the stored entries, which are outside the Go heap.
func ProcessLimit() (bytes int64, source protocol.MemorySource, err error) {
	if runtime.GOOS == "linux" {
		bytes, err = cgroup.MemoryLimit(os.DirFS("/"))
		if bytes != cgroup.NoLimit {
			return bytes, protocol.MemoryFromCgroup, nil
		}
	}
	// A negative argument only reads the limit.
	return debug.SetMemoryLimit(-1), protocol.MemoryFromRuntime, err
}
