package local

import (
	"log/slog"

	"github.com/peercache/peercache/internal/base/task"
)

// Logger returns a logger of this member that writes where another one does.
func (l *Member) Logger(to *slog.Logger) *slog.Logger {
	if handler := to.Handler(); handler != slog.DiscardHandler {
		to = slog.New(task.Handler{Next: handler, Calls: l.Callbacks, Ctx: l.Ctx})
	}
	return to.With("node", l.Name, "addr", l.Addr)
}

// Warn logs what an operator has to know. Without a logger of the program it goes to [slog.Default], and
// everything else is silent.
func (l *Member) Warn(msg string, args ...any) { l.alertLogger().Warn(msg, args...) }

// Error is Warn for what an operator or a developer has to mend.
func (l *Member) Error(msg string, args ...any) { l.alertLogger().Error(msg, args...) }

func (l *Member) alertLogger() *slog.Logger {
	if l.silent {
		return l.Logger(slog.Default())
	}
	return l.Log
}
