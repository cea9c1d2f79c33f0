// Package node tests a node in its host program: configuration, memory, callbacks,
// status reports and snapshots.
package node

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
