// Package clustertest provides helpers for the cluster tests of several
// packages. It must be imported only by tests.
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
	debug.SetGCPercent(400) // Short-lived clusters produce a lot of garbage.
	goleak.VerifyTestMain(m)
}

// UpTo returns the integers from 0 to n-1.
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

// Timeout is how long tests wait for an expected condition before they fail.
const Timeout = time.Minute

// Eventually waits until cond returns true. It fails the test after Timeout.
func Eventually(t testing.TB, description string, cond func() bool) {
	t.Helper()
	for start := time.Now(); !cond(); time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > Timeout {
			require.FailNow(t, "timed out waiting for condition: "+description)
		}
	}
}

// GoroutineLeakCheck records the current number of goroutines. The returned
// function waits until the number is no higher than that, and fails the test
// after Timeout.
func GoroutineLeakCheck(t testing.TB) func() {
	before := runtime.NumGoroutine()
	return func() {
		t.Helper()
		Eventually(t, "no leaked goroutines", func() bool { return runtime.NumGoroutine() <= before })
	}
}

// Elapsed returns the virtual time that f takes.
func Elapsed(f func()) time.Duration {
	start := time.Now()
	f()
	return time.Since(start)
}

// HeapInUse runs the garbage collector and returns the size of the live heap in
// bytes.
func HeapInUse() int64 {
	runtime.GC()
	runtime.GC() // The second collection empties sync.Pools.
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
