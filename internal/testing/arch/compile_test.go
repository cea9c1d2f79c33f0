package arch_test

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// An application compiles only the generic shell of a Cache; see internal/engine/core.
// Each of its packages that can reach a Cache pays for every function that this test
// counts. If the engine becomes reachable, the count grows by several hundred.
func TestCompileCost(t *testing.T) {
	for pkg, limit := range map[string]int{"holder": 150, "creator": 350} {
		t.Run(pkg, func(t *testing.T) {
			archive, err := exec.Command("go", "list", "-export", "-f", "{{.Export}}", "./testdata/"+pkg).Output()
			require.NoError(t, err)
			symbols, err := exec.Command("go", "tool", "nm", strings.TrimSpace(string(archive))).Output()
			require.NoError(t, err)
			functions := regexp.MustCompile(`(?m) T .*$`).FindAllString(string(symbols), -1)
			require.NotEmpty(t, functions)
			require.LessOrEqual(t, len(functions), limit, strings.Join(functions, "\n"))
		})
	}
}
