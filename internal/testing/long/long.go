// Package long marks the tests that take long.
package long

import (
	"os"
	"testing"
)

// Test skips a test that takes longer than somebody who changes a line wants to wait, unless [All].
func Test(t testing.TB) {
	t.Helper()
	if !All() {
		t.Skip("takes long: run it with PEERCACHE_TESTS=all")
	}
}

// All reports whether tests may take their time: the environment has PEERCACHE_TESTS=all, as in CI, and
// there is no -short.
func All() bool { return !testing.Short() && os.Getenv("PEERCACHE_TESTS") == "all" }
