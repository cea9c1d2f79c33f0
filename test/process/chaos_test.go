//go:build unix

package process

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestProcessesUnderChaos runs the chaos part of examples/tour. It kills, stops,
// restarts and adds peer processes while all of them read and write.
func TestProcessesUnderChaos(t *testing.T) {
	long.Process(t)
	cmd := exec.CommandContext(t.Context(), "go", "run", "../../examples/tour", "-part=chaos", "-short")
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
	require.Contains(t, string(out), "All checks passed.")
}
