// Package repair tests shard transfers, handoffs, read repair, watermarks, pauses
// and partitions.
package repair

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
