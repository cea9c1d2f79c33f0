package local

import (
	"context"
	"errors"
	"math"

	// The parent package sets GOMEMLIMIT when it is imported. This package does not.
	"github.com/KimMachineGun/automemlimit/memlimit"
)

// NoCgroupLimit is the memory limit of a process whose cgroups set no limit.
const NoCgroupLimit uint64 = math.MaxUint64

type cgroupLimitKey struct{}

// WithCgroupLimit returns a context for peercache.Start that replaces the memory
// limit of the process's cgroup, so that a test does not depend on its host.
func WithCgroupLimit(ctx context.Context, bytes uint64) context.Context {
	return context.WithValue(ctx, cgroupLimitKey{}, bytes)
}

// WithoutCgroupLimit returns a background context for peercache.Start in which the
// process has no memory limit.
func WithoutCgroupLimit() context.Context {
	return WithCgroupLimit(context.Background(), NoCgroupLimit)
}

// CgroupLimit returns the lowest memory limit of the process's cgroup and its
// ancestors, in bytes. It supports cgroup v1 and v2. It returns NoCgroupLimit if
// there is no limit or no cgroup, and also together with an error.
func CgroupLimit(ctx context.Context) (uint64, error) {
	if bytes, ok := ctx.Value(cgroupLimitKey{}).(uint64); ok {
		return bytes, nil
	}
	bytes, err := memlimit.FromCgroup()
	switch {
	case err == nil:
		return bytes, nil
	case errors.Is(err, memlimit.ErrNoLimit), errors.Is(err, memlimit.ErrNoCgroup),
		errors.Is(err, memlimit.ErrCgroupsNotSupported):
		return NoCgroupLimit, nil
	default:
		return NoCgroupLimit, err
	}
}
