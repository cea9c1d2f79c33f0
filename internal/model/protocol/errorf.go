package protocol

import (
	"fmt"
	"regexp"
)

const errorPrefix = "peercache: "

// Errorf is [fmt.Errorf] for what a user may read. The format has no prefix; the text gets one, and those of
// wrapped errors are left out.
func Errorf(format string, args ...any) error { return &prefixedError{fmt.Errorf(format, args...)} }

type prefixedError struct{ err error }

// Error implements error.
func (e *prefixedError) Error() string { return ErrorText(e.err.Error()) }

// Unwrap returns what was made of the format.
func (e *prefixedError) Unwrap() error { return e.err }

// repeatedPrefix matches the prefix where an error begins: not within a key, or the name of a host.
var repeatedPrefix = regexp.MustCompile("(^|[:;,] )(" + errorPrefix + ")+")

// ErrorText returns a text with the prefix before it, and before no error in it.
func ErrorText(text string) string { return errorPrefix + repeatedPrefix.ReplaceAllString(text, "$1") }
