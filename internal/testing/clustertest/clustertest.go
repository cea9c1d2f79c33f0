// Package clustertest has the helpers that cluster tests in several packages
// share. Only tests use it.
package clustertest

import (
	"runtime"
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// Main is the TestMain of a package with cluster tests. It runs the tests and
// fails if they leak a goroutine.
func Main(m *testing.M) {
	debug.SetGCPercent(400) // clusters are short-lived and make much garbage
	goleak.VerifyTestMain(m)
}

// UpTo returns the numbers below n.
func UpTo(n int) []int {
	numbers := make([]int, n)
	for i := range numbers {
		numbers[i] = i
	}
	return numbers
}

// Bubble runs a test in virtual time, in parallel with other tests. A test that
// measures the whole process calls synctest.Test instead.
func Bubble(t *testing.T, test func(*testing.T)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, test)
}

// Patience is how long tests wait for something that must happen.
const Timeout = time.Minute

// Eventually waits until cond holds.
func Eventually(t testing.TB, description string, cond func() bool) {
	t.Helper()
	for start := time.Now(); !cond(); time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > Timeout {
			require.FailNow(t, "it never came to this: "+description)
		}
	}
}

// GoroutinesBack returns a function that waits until there are no more
// goroutines than there are now.
func GoroutineLeakCheck(t testing.TB) func() {
	before := runtime.NumGoroutine()
	return func() {
		t.Helper()
		Eventually(t, "as many goroutines as before", func() bool { return runtime.NumGoroutine() <= before })
	}
}
