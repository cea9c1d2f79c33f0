package read_test

import (
	"testing"

	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestMain(m *testing.M) { clustertest.Main(m) }
