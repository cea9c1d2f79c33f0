package peercachetest_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest"
)

// fatalRecorder is a testing.TB whose Fatal and Fatalf methods panic with the
// message instead of failing the test.
type fatalRecorder struct{ testing.TB }

type failure string

func (fatalRecorder) Fatal(args ...any)                 { panic(failure(fmt.Sprint(args...))) }
func (fatalRecorder) Fatalf(format string, args ...any) { panic(failure(fmt.Sprintf(format, args...))) }

// fatalMessage calls misuse and returns the message that it passes to a
// fatalRecorder.
func fatalMessage(misuse func()) (text string) {
	defer func() { text = string(recover().(failure)) }()
	misuse()
	return ""
}

func TestMisuseMessages(t *testing.T) {
	require.Contains(
		t,
		fatalMessage(func() { peercachetest.NewCluster(fatalRecorder{t}, 1) }),
		"call it within synctest.Test",
	)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(fatalRecorder{t}, 2)
		require.Contains(
			t,
			fatalMessage(func() { c.Kill(2) }),
			"Kill(2): node index out of range; the cluster has 2 nodes",
		)
		require.Contains(t, fatalMessage(func() { c.Start(1) }), "node 1 cannot listen and may already be running")
		c.Start(3)
		require.Contains(
			t,
			fatalMessage(func() { c.Shutdown(2) }),
			"Shutdown(2): node was never started; call Start first",
		)
		require.Contains(t, fatalMessage(func() { c.Start(-1) }), "node index must not be negative")
		c.Kill(1)
		require.Contains(
			t,
			fatalMessage(func() { c.Kill(1) }),
			"Kill(1): node is not running; call Start to restart it",
		)
		require.Contains(t, fatalMessage(func() { c.Network.Heal("node-0", c.Host(0)) }), `unknown host "node-0"`)
		require.Contains(
			t,
			fatalMessage(func() { c.Network.Cut("node-0", c.Host(1)) }),
			`unknown host "node-0"; use Cluster.Host(i)`,
		)
		require.Contains(
			t,
			fatalMessage(func() { c.Network.Cut("node-0", c.Host(1)) }),
			"misuse_test.go:",
			"the message should include the caller's location",
		)
		require.Contains(t, fatalMessage(func() { c.Network.Host("node-0").Pause() }), `unknown host "node-0"`)
	})
}

// A link may be cut before its node starts, but the test fails if the node
// never starts.
func TestFaultOnHostThatNeverStarts(t *testing.T) {
	var messages []string
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(errorRecorder{t, &messages}, 1)
		c.Network.Cut(c.Host(0), c.Host(1))
		c.Network.Cut(c.Host(0), "10.0.0.77")
		c.Start(1)
	})
	require.Len(t, messages, 1)
	require.Regexp(t, `misuse_test.go:\d+: unknown host "10.0.0.77"`, messages[0])
}

// errorRecorder is a testing.TB that records Errorf messages instead of failing
// the test.
type errorRecorder struct {
	testing.TB
	messages *[]string
}

func (l errorRecorder) Errorf(format string, args ...any) {
	*l.messages = append(*l.messages, fmt.Sprintf(format, args...))
}

func TestExample(t *testing.T) { testUsers(t) }
