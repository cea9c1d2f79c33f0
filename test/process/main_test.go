// Package process contains the tests that run real processes in real time. They
// run one after another, and need a machine that is otherwise idle:
//
//	PEERCACHE_TESTS=process go test ./test/process
package process

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
