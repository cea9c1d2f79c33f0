package linear

import (
	"runtime/debug"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // members live for a moment, and make much garbage
	goleak.VerifyTestMain(m)
}
