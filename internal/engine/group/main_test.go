package group_test

import (
	"runtime/debug"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	// Collect garbage less often, since the short-lived test members allocate
	// heavily.
	debug.SetGCPercent(400)
	goleak.VerifyTestMain(m)
}
