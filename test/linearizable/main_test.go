// Package linearizable tests linearizable caches and their consensus group.
package linearizable

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
