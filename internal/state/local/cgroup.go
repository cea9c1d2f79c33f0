package local

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"

	"github.com/peercache/peercache/internal/base/cgroup"
	"github.com/peercache/peercache/internal/model/protocol"
)

type cgroupLimitKey struct{}

// WithCgroupLimit returns a context for peercache.Start that replaces the memory
// limit of the process's cgroup and hides GOMEMLIMIT, so that a test does not
// depend on its host.
func WithCgroupLimit(ctx context.Context, bytes int64) context.Context {
	return context.WithValue(ctx, cgroupLimitKey{}, bytes)
}

// WithoutCgroupLimit returns a background context for peercache.Start in which the
// process has no memory limit.
func WithoutCgroupLimit() context.Context {
	return WithCgroupLimit(context.Background(), cgroup.NoLimit)
}

// ProcessLimit returns the memory limit of the process and its source. The limit is
// math.MaxInt64 if there is none. An error means that the cgroup is unreadable; the
// other results are still valid.
//
// GOMEMLIMIT counts only if no cgroup limit is visible. In a container, GOMEMLIMIT
// should already leave room for the stored entries, which are outside the Go heap.
func ProcessLimit(ctx context.Context) (bytes int64, source protocol.MemorySource, err error) {
	if replaced, ok := ctx.Value(cgroupLimitKey{}).(int64); ok {
		return replaced, protocol.MemoryFromCgroup, nil
	}
	if runtime.GOOS == "linux" {
		bytes, err = cgroup.MemoryLimit(os.DirFS("/"))
		if bytes != cgroup.NoLimit {
			return bytes, protocol.MemoryFromCgroup, nil
		}
	}
	// A negative argument only reads the limit.
	return debug.SetMemoryLimit(-1), protocol.MemoryFromRuntime, err
}
