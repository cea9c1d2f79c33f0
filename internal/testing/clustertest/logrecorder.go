package clustertest

import (
	"bytes"
	"log/slog"
	"strings"
	"sync"
	"testing/synctest"
)

// A LogRecorder records a node's log output. The zero value is ready to use.
type LogRecorder struct {
	mu sync.Mutex
	b  bytes.Buffer
}

// Logger returns a logger that writes all levels to l.
func (l *LogRecorder) Logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(l, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

// Write implements io.Writer.
func (l *LogRecorder) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

// Text returns everything logged so far. In a synctest bubble, it first waits for
// the queued records. In real time, the caller must first close the node.
func (l *LogRecorder) Text() string {
	waitIfInBubble()
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

func waitIfInBubble() {
	defer func() { _ = recover() }() // synctest.Wait panics outside of a bubble.
	synctest.Wait()
}

// Matching returns the lines above debug level that contain all of the given
// words.
func (l *LogRecorder) Matching(words ...string) []string {
	var lines []string
	for line := range strings.Lines(l.Text()) {
		has := !strings.Contains(line, "level=DEBUG")
		for _, word := range words {
			has = has && strings.Contains(line, word)
		}
		if has {
			lines = append(lines, strings.TrimSpace(line))
		}
	}
	return lines
}
