// Package membership tests joins, leaves, failure detection, clocks, overloaded
// members and clients.
package membership

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
