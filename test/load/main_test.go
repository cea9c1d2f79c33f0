// Package load tests misses: both kinds of loader, direct queries, refreshes,
// fallbacks and tags.
package load

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
