package groupcache_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/peercache/peercache/groupcache"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(cleanupMain{m}) }

// cleanupMain runs the tests and then shuts down the default registry, which
// the examples leave running.
type cleanupMain struct{ *testing.M }

// Run implements [goleak.TestingM].
func (r cleanupMain) Run() int {
	defer groupcache.ShutdownDefaultRegistry()
	return r.M.Run()
}
