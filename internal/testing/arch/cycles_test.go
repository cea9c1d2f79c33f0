package arch_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestNoTestImportCycles checks that go test compiles no package again for the
// tests of another package.
//
// If package x has in-package tests, its test binary contains a variant of x.
// If an external test of x then imports a package that depends on x, Go must
// compile that package, and each package in between, against the variant.
func TestNoTestImportCycles(t *testing.T) {
	list := exec.Command("go", "list", "-test", "-deps", "-f", "{{if .ForTest}}{{.ImportPath}}{{end}}", "./...")
	list.Dir = root
	out, err := list.Output()
	require.NoError(t, err)
	require.NotEmpty(t, out)
	for line := range strings.Lines(string(out)) {
		// A line has the form "compiled [tested.test]".
		compiled, binary, _ := strings.Cut(strings.TrimSpace(line), " [")
		tested := strings.TrimSuffix(binary, ".test]")
		assert.True(t, compiled == tested || compiled == tested+"_test",
			"the tests of %s compile %s again; move the cluster tests to a topic in test", tested, compiled)
	}
}
