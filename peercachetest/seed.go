package peercachetest

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

const (
	seedEnv     = "PEERCACHE_TEST_SEED"
	defaultSeed = "1"
)

// placementSeed returns the seed from which a cluster derives its placement. If
// the test fails, the seed is logged with the command that repeats the placement.
func placementSeed(t testing.TB) uint64 {
	t.Helper()
	text := cmp.Or(os.Getenv(seedEnv), defaultSeed)
	seed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("peercachetest: %s is %q; want an unsigned 64-bit decimal integer", seedEnv, text)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("peercachetest: to repeat this placement, run in the package's directory:\n%s",
				repeatCommand(seed, t.Name()))
		}
	})
	return seed
}

// repeatCommand returns a shell command that runs only the named test, with the
// given seed.
func repeatCommand(seed uint64, test string) string {
	pattern := "^" + strings.ReplaceAll(regexp.QuoteMeta(test), "/", "$/^") + "$"
	command := fmt.Sprintf("%s=%d go test -run '%s'", seedEnv, seed, strings.ReplaceAll(pattern, "'", `'\''`))
	if kind := os.Getenv("PEERCACHE_TESTS"); kind != "" {
		// The slower tests of this module are skipped without the variable.
		return "PEERCACHE_TESTS=" + kind + " " + command
	}
	return command
}
