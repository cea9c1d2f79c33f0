package protocol

import (
	"fmt"
	"regexp"
)

const errorPrefix = "peercache: "

// Errorf is like [fmt.Errorf], but for user-facing errors. It adds the
// "peercache: " prefix to the message and removes that prefix from the messages
// of wrapped errors. The format should not include the prefix.
func Errorf(format string, args ...any) error { return &prefixedError{fmt.Errorf(format, args...)} }

type prefixedError struct{ err error }

// Error implements error.
func (e *prefixedError) Error() string { return ErrorText(e.err.Error()) }

// Unwrap returns the error created by fmt.Errorf.
func (e *prefixedError) Unwrap() error { return e.err }

// repeatedPrefix matches errorPrefix at the start of a message or of a nested
// message, but not inside a quoted key or a host name.
var repeatedPrefix = regexp.MustCompile("(^|[:;,] )(" + errorPrefix + ")+")

// ErrorText returns text with a single "peercache: " prefix. It removes the
// prefix from any error messages nested in text.
func ErrorText(text string) string { return errorPrefix + repeatedPrefix.ReplaceAllString(text, "$1") }
