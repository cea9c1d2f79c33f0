package protocol

import (
	"fmt"
	"regexp"
)

const name = "peercache: "

// Errorf is [fmt.Errorf] for what a user may read. The format has no prefix; the text gets one, and those of
// wrapped errors are left out.
func Errorf(format string, args ...any) error { return &named{fmt.Errorf(format, args...)} }

type named struct{ err error }

// Error implements error.
func (e *named) Error() string { return ErrorText(e.err.Error()) }

// Unwrap returns what was made of the format.
func (e *named) Unwrap() error { return e.err }

// repeatedPrefix matches the prefix where an error begins: not within a key, or the name of a host.
var repeatedPrefix = regexp.MustCompile("(^|[:;,] )(" + name + ")+")

// ErrorText returns a text with the prefix before it, and before no error in it.
func ErrorText(text string) string { return name + repeatedPrefix.ReplaceAllString(text, "$1") }
