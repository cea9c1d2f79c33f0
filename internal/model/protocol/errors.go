package protocol

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Errors that callers branch on. The root package has them under the same names, and
// says what they mean.
var (
	ErrNotFound     = errors.New("peercache: not found")
	ErrConflict     = errors.New("peercache: conflict")
	ErrExists       = errors.New("peercache: exists already")
	ErrClosed       = errors.New("peercache: the node or the cache is closed")
	ErrTooLarge     = errors.New("peercache: too large")
	ErrUnavailable  = errors.New("peercache: unavailable")
	ErrPartialWrite = errors.New("peercache: partial write")
	ErrFull         = errors.New("peercache: full")
	ErrLoad         = errors.New("peercache: load failed")
	ErrLoadCycle    = errors.New("peercache: the load waits for itself")
)

// ErrClock says that two members' clocks are so far apart that one does not
// believe the other's. It is final for as long as they are.
var ErrClockSkew = fmt.Errorf("%w: clocks are too far apart", ErrUnavailable)

var (
	ErrNotOwner     = errors.New("peercache: not an owner in its own table")
	ErrWriteExpired = errors.New("peercache: the write came too late")
	ErrViewMismatch = errors.New("peercache: the sender, or another owner, sees another table")
)

// A PartialWriteError says that a write was applied, and that owners which may be living
// did not confirm it.
type PartialWriteError struct {
	Missing []ring.Member // the owners that did not confirm
	Err     error         // why the wait for them ended
}

// Error names the members that are missing.
func (e *PartialWriteError) Error() string {
	names := make([]string, len(e.Missing))
	for i, m := range e.Missing {
		names[i] = m.String()
	}
	return fmt.Sprintf("%v: not confirmed by %s: %v", ErrPartialWrite, strings.Join(names, ", "), e.Err)
}

// Unwrap returns ErrPartialWrite and Err.
func (e *PartialWriteError) Unwrap() []error { return []error{ErrPartialWrite, e.Err} }

// A LoadError is what a loader returned, or how it failed otherwise.
type LoadError struct {
	Member string // the name of the member that ran the loader
	Err    error
}

// Error returns the member and what its loader returned.
func (e *LoadError) Error() string {
	hint := ""
	if errors.Is(e.Err, context.DeadlineExceeded) && !errors.Is(e.Err, ErrLoadQueued) {
		hint = " (Options.LoadTimeout)"
	}
	return ErrorText(fmt.Sprintf("load failed on %s: %v%s", e.Member, e.Err, hint))
}

// Unwrap returns ErrLoad and Err.
func (e *LoadError) Unwrap() []error { return []error{ErrLoad, e.Err} }

// A RemoteError is an error as it came from another member: a sentinel where
// callers branch, and the text.
type RemoteError struct {
	Is   error // nil: none
	Text string
}

// Error implements error.
func (e *RemoteError) Error() string { return e.Text }

// Unwrap returns the sentinel.
func (e *RemoteError) Unwrap() error { return e.Is }

// A SentinelError is a loader's error that had an identity where it was
// returned. The typed side puts the value of [Options].Errors in its place.
type SentinelError struct {
	Index int    // in Options.Errors of the member that loaded
	Name  string // the sentinel's own text there
	Text  string // the error's
	Local error  // an LocalError that it wraps, in the process that loaded
}

// Error implements error.
func (e *SentinelError) Error() string { return e.Text }

// A WordsError is an error that marshals, to JSON for one, as its text.
type TextError struct{ Err error }

// InWords returns err as one. Nil stays nil.
func AsTextError(err error) error {
	if err == nil {
		return nil
	}
	return &TextError{err}
}

// Error implements error.
func (e *TextError) Error() string { return e.Err.Error() }

// Unwrap returns the error itself.
func (e *TextError) Unwrap() error { return e.Err }

// MarshalText implements [encoding.TextMarshaler].
func (e *TextError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// UnmarshalText makes an error of its text.
func (e *TextError) UnmarshalText(text []byte) error {
	e.Err = errors.New(string(text))
	return nil
}

// UnmarshalWords decodes JSON into v, some fields of which are errors that became words.
func UnmarshalTextErrors(data []byte, v any, errs ...*error) error {
	for _, err := range errs {
		*err = new(TextError) // which the decoder fills in
	}
	decodeErr := json.Unmarshal(data, v)
	for _, err := range errs {
		if textErr, ok := (*err).(*TextError); ok && textErr.Err == nil {
			*err = nil
		}
	}
	return decodeErr
}

// Told is what all callers get of a loader's error, those on the member that
// ran the loader like those on others: a program that finds more in it where it
// runs alone, or by chance on the owner, would fail among others. What a panic
// was stays to be found in this process, as does what package groupcache tells itself.
func NormalizeLoadError(err error) error {
	var p *task.PanicError
	normalized := &RemoteError{nil, err.Error()}
	switch {
	case AsLocalError(err) != nil:
		normalized.Is = AsLocalError(err)
	case errors.As(err, &p):
		normalized.Is = p
	case errors.Is(err, ErrLoadCycle):
		normalized.Is = ErrLoadCycle
	case errors.Is(err, context.DeadlineExceeded):
		normalized.Is = context.DeadlineExceeded
	case errors.Is(err, context.Canceled):
		normalized.Is = context.Canceled
	}
	return normalized
}

// OwnOf returns the [LocalError] in err. Nil: there is none.
func AsLocalError(err error) error {
	var localErr LocalError
	if errors.As(err, &localErr) {
		return localErr
	}
	return nil
}

// An AnsweredError is what a member answered, as opposed to why it could not
// be asked.
type ResponseError struct{ Err error }

// Error implements error.
func (e *ResponseError) Error() string { return e.Err.Error() }

// Unwrap returns the answer.
func (e *ResponseError) Unwrap() error { return e.Err }

// AnswerOf returns what a member answered if others would answer the same. Nil: err is no answer, or says only that
// this member cannot tell now.
func DefinitiveError(err error) error {
	var response *ResponseError
	if !errors.As(err, &response) || errors.Is(err, ErrUnavailable) {
		return nil
	}
	return response.Err
}

// FailureOf makes an error of the code and the body of a reply that is no answer.
func ErrorFromReply(code uint8, body []byte) error {
	if code != ReplyError {
		return fmt.Errorf("%w: peer answers: %s", ErrUnavailable, ReplyText(code))
	}
	r := wire.NewReader(body)
	err := ReadError(&r)
	if decodeErr := r.End(); decodeErr != nil || err == nil {
		return fmt.Errorf("%w: peer answers with a malformed error", ErrUnavailable)
	}
	return &ResponseError{err}
}

// ErrLoadQueued is wrapped by the error of a load that could not start in time.
var ErrLoadQueued = errors.New("MaxLoads reached, and the load was still queued")
