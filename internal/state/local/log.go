package local

import (
	"log/slog"

	"github.com/peercache/peercache/internal/base/task"
)

// Logger returns a logger that adds this member's name and address to each
// record and queues the record for the handler of the given logger.
func (l *Member) Logger(to *slog.Logger) *slog.Logger {
	return l.LogQueue.Logger(to).With("node", l.Name, "addr", l.Addr)
}

// Warn logs a condition that an operator should know about. If the application
// provided no logger, the message goes to [slog.Default], whereas messages sent
// to l.Log are discarded.
func (l *Member) Warn(msg string, args ...any) { l.alertLogger().Warn(msg, args...) }

// Error is like Warn, but for problems that an operator or developer must fix.
func (l *Member) Error(msg string, args ...any) { l.alertLogger().Error(msg, args...) }

// LogPanic logs a panic that was recovered from a callback of the application.
func (l *Member) LogPanic(p *task.PanicError) { l.Error("panic in a callback", p.Attrs()) }

// alertLogger returns the logger for warnings and errors.
func (l *Member) alertLogger() *slog.Logger {
	if l.silent {
		return l.Logger(slog.Default())
	}
	return l.Log
}
