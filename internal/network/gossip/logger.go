package gossip

import (
	"io"
	"log"
	"log/slog"
	"strings"
)

// newLogger returns what memberlist logs to: it would write to stderr if it
// were given nothing.
func newLogger(to *slog.Logger) *log.Logger {
	if to == nil {
		return log.New(io.Discard, "", 0)
	}
	return log.New(logWriter{to}, "", 0)
}

// logWriter takes memberlist's lines, "[LEVEL] memberlist: text".
type logWriter struct{ to *slog.Logger }

// plain takes out of memberlist's text what is not so here: packets go over the connections between members, and the
// address that memberlist knows is the same for all of them.
var logCleaner = strings.NewReplacer("memberlist: ", "", "UDP ", "", " to "+dummyAddr, "", "write tcp ", "")

// Write logs one line at the level of Debug. Memberlist warns of each message that does not reach a member, which is
// normal. The node itself logs that a member joined, left or died.
func (w logWriter) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	if tag, rest, ok := strings.Cut(text, "] "); ok && strings.HasPrefix(tag, "[") {
		text = rest
	}
	w.to.Debug("gossip: " + logCleaner.Replace(text))
	return len(line), nil
}
