package redis

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/resp"
)

// TestClusterErrorCodes checks that failures of the cluster do not get the code ERR,
// for which phpredis raises no exception.
func TestClusterErrorCodes(t *testing.T) {
	for cause, code := range map[error]string{
		peercache.ErrFull:        "OOM",
		peercache.ErrUnavailable: "UNAVAILABLE",
		context.DeadlineExceeded: "UNAVAILABLE",
	} {
		err := fmt.Errorf("set: %w", cause)
		require.Equal(t, resp.Error(code+" "+err.Error()), replyFor(resp.Null(), err))
	}
}
