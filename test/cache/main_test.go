// Package cache tests reads, expiry, eviction, codecs, and the life cycle of a
// cache.
package cache

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
