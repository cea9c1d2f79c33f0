package consensus

import (
	"fmt"
	"log/slog"
)

// A logger adapts slog to raft.Logger. Raft's messages are not useful to
// operators, so they are all logged at debug level. Fatal errors panic instead
// of exiting, which stops the replica but not the process.
type logger struct{ log *slog.Logger }

func (l logger) Debug(v ...any)                   { l.log.Debug(fmt.Sprint(v...)) }
func (l logger) Debugf(format string, v ...any)   { l.log.Debug(fmt.Sprintf(format, v...)) }
func (l logger) Info(v ...any)                    { l.Debug(v...) }
func (l logger) Infof(format string, v ...any)    { l.Debugf(format, v...) }
func (l logger) Warning(v ...any)                 { l.Debug(v...) }
func (l logger) Warningf(format string, v ...any) { l.Debugf(format, v...) }
func (l logger) Error(v ...any)                   { l.Debug(v...) }
func (l logger) Errorf(format string, v ...any)   { l.Debugf(format, v...) }
func (l logger) Fatal(v ...any)                   { l.Panic(v...) }
func (l logger) Fatalf(format string, v ...any)   { l.Panicf(format, v...) }
func (l logger) Panic(v ...any)                   { panic("consensus: " + fmt.Sprint(v...)) }
func (l logger) Panicf(format string, v ...any)   { panic("consensus: " + fmt.Sprintf(format, v...)) }
