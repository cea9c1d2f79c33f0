// Package write tests the replication and order of writes, conditional writes and
// counters.
package write

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
