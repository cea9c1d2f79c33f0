// Package long marks slow tests, which are skipped by default.
package long

import (
	"os"
	"testing"
)

// Test marks the calling test as slow and skips it unless [All] returns true.
func Test(t testing.TB) {
	t.Helper()
	if !All() {
		t.Skip("slow test; set PEERCACHE_TESTS=all to run it")
	}
}

// All reports whether slow tests should run. They run if PEERCACHE_TESTS=all is
// set, as it is in CI, and the -short flag is not.
func All() bool { return !testing.Short() && os.Getenv("PEERCACHE_TESTS") == "all" }
