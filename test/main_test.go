// Package test contains the cluster tests that combine several features or need
// real processes. Most tests run on an in-memory network in a testing/synctest
// bubble, so their sleeps and timeouts use virtual time. Tests that call
// long.Test run only if PEERCACHE_TESTS=all is set.
package test

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
