package gossip

import (
	"context"
	"io"
	"log"
	"log/slog"
	"strings"
)

// newLogger returns a logger for memberlist that forwards to the given
// slog.Logger, or discards the output if that is nil. Without a logger,
// memberlist would write to stderr.
func newLogger(to *slog.Logger) *log.Logger {
	if to == nil {
		return log.New(io.Discard, "", 0)
	}
	return log.New(logWriter{to}, "", 0)
}

// A logWriter forwards memberlist's log lines, which have the form "[LEVEL]
// memberlist: text", to a slog.Logger.
type logWriter struct{ to *slog.Logger }

// logCleaner removes misleading details from memberlist's log lines. Packets
// are not sent over UDP, and the address that memberlist prints is the same
// dummy address for every member.
var logCleaner = strings.NewReplacer(
	"memberlist: ", "",
	"UDP ", "",
	" to "+dummyAddr, "",
	"write tcp ", "",
)

// Write logs a line at debug level, whatever level memberlist chose. Memberlist
// warns about every undeliverable message, which is routine, and the node logs
// membership changes itself.
func (w logWriter) Write(line []byte) (int, error) {
	if !w.to.Enabled(context.Background(), slog.LevelDebug) {
		return len(line), nil
	}
	text := strings.TrimSpace(string(line))
	if tag, rest, ok := strings.Cut(text, "] "); ok && strings.HasPrefix(tag, "[") {
		text = rest
	}
	w.to.Debug("gossip: " + logCleaner.Replace(text))
	return len(line), nil
}
