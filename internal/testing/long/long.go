// Package long marks the tests that "go test" skips by default. The environment
// variable PEERCACHE_TESTS adds them to the quick tests:
//
//	light    the medium tests
//	medium   the medium and bulk tests, which are still cheap enough for the gate
//	long     the medium, bulk and long tests
//	scale    the medium, bulk, long and large-scale tests
//	process  the tests that run real processes, which need an idle machine
//	all      all of these; pass -p 1 if you test several packages
package long

import (
	"fmt"
	"os"
	"slices"
	"testing"
)

// Medium marks a fault scenario, or another test that takes more than about a
// tenth of a second, and skips the test unless the medium tests are selected.
func Medium(t testing.TB) {
	t.Helper()
	if !selected("light", "medium", "long", "scale") {
		t.Skip("medium test; set PEERCACHE_TESTS=medium to run it")
	}
}

// Bulk is like Medium, for a test that fills the memory of several members, which is very
// slow under the race detector. The value "light" of PEERCACHE_TESTS leaves it out.
func Bulk(t testing.TB) {
	t.Helper()
	if !selected("medium", "long", "scale") {
		t.Skip("bulk test; set PEERCACHE_TESTS=medium to run it")
	}
}

// Test marks a test that is too slow for the gate or the race detector, and skips
// it unless the long tests are selected.
func Test(t testing.TB) {
	t.Helper()
	if !selected("long", "scale") {
		t.Skip("long test; set PEERCACHE_TESTS=long to run it")
	}
}

// Scale marks the calling test as large-scale, and skips it unless [FullScale]
// returns true.
func Scale(t testing.TB) {
	t.Helper()
	if !FullScale() {
		t.Skip("large-scale test; set PEERCACHE_TESTS=scale to run it")
	}
}

// Process marks a test that runs real processes in real time, and skips it
// unless such tests are selected.
func Process(t testing.TB) {
	t.Helper()
	if !selected("process") {
		t.Skip("process test; set PEERCACHE_TESTS=process to run it")
	}
}

// FullScale reports whether the large-scale tests run. If they do, other tests
// use their largest inputs and numbers of rounds.
func FullScale() bool { return selected("scale") }

// selected reports whether PEERCACHE_TESTS is one of kinds or "all". It panics if
// the value is misspelled, so that the tests are not skipped unnoticed.
func selected(kinds ...string) bool {
	value := os.Getenv("PEERCACHE_TESTS")
	if !slices.Contains([]string{"", "light", "medium", "long", "scale", "process", "all"}, value) {
		panic(fmt.Sprintf("PEERCACHE_TESTS is %q; want light, medium, long, scale, process or all", value))
	}
	return value == "all" || slices.Contains(kinds, value)
}
