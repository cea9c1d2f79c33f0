// Package network tests links, relays, message sizes, protocol versions,
// authentication and hostile peers.
package network

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
