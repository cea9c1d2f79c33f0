// Package test contains the cluster tests that combine several features. Most
// tests run on an in-memory network in a testing/synctest bubble, so their sleeps
// and timeouts use virtual time. Package internal/testing/long explains how to
// run the slow tests, and test/process has the tests with real processes.
package test

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
