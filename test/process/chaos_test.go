//go:build unix

package process

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestProcessesUnderChaos runs examples/chaos with -short. It kills, stops,
// restarts and adds peer processes while all of them read and write.
func TestProcessesUnderChaos(t *testing.T) {
	long.Process(t)
	out, err := exec.CommandContext(t.Context(), "go", "run", "../../examples/chaos", "-short").CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
	require.Contains(t, string(out), "All checks passed.")
}
