package redis

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/resp"
)

// TestClusterErrorCodes checks that failures of the cluster do not get the code ERR,
// for which phpredis raises no exception.
func TestClusterErrorCodes(t *testing.T) {
	for cause, code := range map[error]string{
		context.Canceled:         "FAILED",
		peercache.ErrFull:        "OOM",
		peercache.ErrUnavailable: "UNAVAILABLE",
		context.DeadlineExceeded: "UNAVAILABLE",
	} {
		err := fmt.Errorf("set: %w", cause)
		require.Equal(t, resp.Error(code+" "+err.Error()), replyFor(resp.Null(), err))
	}
}

// TestUnsupportedCommandCodes checks that unsupported data commands do not get the
// code ERR, while a misspelled command gets the same code as in Redis.
func TestUnsupportedCommandCodes(t *testing.T) {
	for _, name := range []string{"RENAME", "setbit", "PFADD", "HEXISTS", "SISMEMBER", "ZINCRBY", "LTRIM", "FCALL"} {
		code, _ := classifyUnknown([]byte(name))
		require.Equal(t, "UNSUPPORTED", code, name)
	}
	code, _ := classifyUnknown([]byte("GTE"))
	require.Equal(t, "ERR", code)
}

// TestContendedTransaction checks that a client is invited to retry a transaction
// only if no part of it can have been written.
func TestContendedTransaction(t *testing.T) {
	reply := func(units ...*commitUnit) string {
		p := plan{stages: [][]*commitUnit{units}}
		return string(replyFor(resp.Null(), p.runError(backend.ErrContended)).Bytes)
	}
	require.Regexp(t, "^TRYAGAIN ", reply(&commitUnit{writes: true}))
	require.Regexp(t, "^INCOMPLETE ", reply(&commitUnit{writes: true}, &commitUnit{writes: true}))
}

func TestUnsupportedCommandOmitsKeys(t *testing.T) {
	words := [][]byte{[]byte("HGETALL"), []byte("s3cr3t")}
	code, _ := classifyUnknown(words[0])
	require.Equal(t, "UNSUPPORTED unknown command 'HGETALL'", unknownCommand(code, words))
}
