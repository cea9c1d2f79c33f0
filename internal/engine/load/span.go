package load

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// spanError returns the error with which the span of a loader call ends. It wraps
// context.Canceled only if the call was canceled before minCanceledQuery. The
// loader's error err does not show that, because drivers such as lib/pq report a
// cancellation in their own words. ended is the result of CutShort.
func spanError(err, ended error, took time.Duration) error {
	canceled := ended == context.Canceled && took < minCanceledQuery
	switch {
	case err == nil, err == task.ErrGoexit, canceled == errors.Is(err, context.Canceled):
		return err
	case canceled:
		return fmt.Errorf("%w: %w", context.Canceled, err)
	default:
		return fmt.Errorf("load failed after %v: %s", took, fmt.Sprint(err)) // must not wrap err
	}
}
