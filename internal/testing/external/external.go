// Package external handles tests that depend on software outside of the Go
// toolchain. Such a test is skipped if the software is missing. It fails instead
// if PEERCACHE_TEST_STRICT is set, as it is in the slow stages of .ci/run.
package external

import (
	"os"
	"os/exec"
	"testing"
)

// Require calls [Missing] unless all of the programs are on the PATH.
func Require(t testing.TB, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			Missing(t, program+" is not installed")
		}
	}
}

// Missing ends a test that cannot run for the given reason.
func Missing(t testing.TB, reason string) {
	t.Helper()
	if os.Getenv("PEERCACHE_TEST_STRICT") != "" {
		t.Fatal(reason)
	}
	t.Skip(reason)
}
