// Package components contains the cluster tests of the packages in
// internal/engine and internal/network. The name of each file starts with the
// name of the package that it tests.
//
// These tests import the root package. If they were beside a package's unit
// tests, Go would compile every package between that package and the root again.
// They share one folder because each test binary links the whole library.
package components

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
