//go:build unix

package test

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestProcessesUnderChaos runs the short form of examples/chaos: peers in processes of their own are killed, stopped,
// restarted and joined by others while all of them read and write.
func TestProcessesUnderChaos(t *testing.T) {
	long.Test(t)
	told, err := exec.CommandContext(t.Context(), "go", "run", "../examples/chaos", "-short").CombinedOutput()
	t.Logf("%s", told)
	require.NoError(t, err)
	require.Contains(t, string(told), "All checks passed.")
}
