package arch_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestExitsDoNotSkipShutdown checks that no code, comment or guide calls log.Fatal
// or os.Exit where that would skip a deferred Shutdown or Close. It does not follow
// calls into other functions.
func TestExitsDoNotSkipShutdown(t *testing.T) {
	for _, name := range slices.Concat(filesWithExtension(t, ".go"), filesWithExtension(t, ".md")) {
		if strings.HasSuffix(name, "exits_test.go") {
			continue
		}
		text, err := os.ReadFile(name)
		require.NoError(t, err)
		for _, line := range skippingExits(string(text)) {
			t.Errorf("%s:%d: the exit skips deferred calls; return an error, or use log.Panic", name, line)
		}
	}
}

func TestExitRules(t *testing.T) {
	for text, want := range map[string][]int{
		"defer node.Shutdown(ctx)\nlog.Fatal(err)":        {2},
		"//\tdefer node.Close()\n//\tos.Exit(1)":          {2},
		"go func() { log.Fatal(server.Serve(ln)) }()":     {1},
		"log.Fatal(err)\ndefer node.Shutdown(ctx)":        nil,
		"defer node.Shutdown(ctx)\nlog.Panic(err)":        nil,
		"\tdefer node.Close()\n}\n\tlog.Fatal(err)":       nil,
		"defer node.Close()\n```\n```go\nlog.Fatalf(err)": nil,
	} {
		assert.Equal(t, want, skippingExits(text), text)
	}
}

var (
	deferredStop = regexp.MustCompile(`\bdefer .*\.(Shutdown|Close)\(`)
	exitCall     = regexp.MustCompile(`\b(log\.Fatal\w*|os\.Exit)\(`)
)

// skippingExits returns the numbers of the lines that exit after a deferred Shutdown
// or Close in the same function or code block, or in a goroutine of one line.
func skippingExits(text string) (lines []int) {
	deferred := false
	for i, line := range strings.Split(text, "\n") {
		switch {
		case strings.HasPrefix(line, "}"), strings.HasPrefix(line, "```"):
			deferred = false
		case strings.Contains(line, "defer ") && deferredStop.MatchString(line):
			deferred = true
		case (deferred || strings.Contains(line, "go func()")) && exitCall.MatchString(line):
			lines = append(lines, i+1)
		}
	}
	return lines
}
