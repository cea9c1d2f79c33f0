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

// Sentinel errors that callers can test for. The root package exports and
// documents them under the same names.
var (
	ErrNotFound     = errors.New("peercache: not found")
	ErrConflict     = errors.New("peercache: conflict")
	ErrExists       = errors.New("peercache: already exists")
	ErrClosed       = errors.New("peercache: the node or the cache is closed")
	ErrTooLarge     = errors.New("peercache: too large")
	ErrUnavailable  = errors.New("peercache: unavailable")
	ErrPartialWrite = errors.New("peercache: partial write")
	ErrFull         = errors.New("peercache: full")
	ErrLoad         = errors.New("peercache: load failed")
	ErrLoadCycle    = errors.New("peercache: the load waits for itself")
)

// ErrClockSkew indicates that the logical clocks of two members, or of a member and a
// snapshot, differ by more than the maximum clock offset.
var ErrClockSkew = fmt.Errorf("%w: clocks are too far apart", ErrUnavailable)

// Errors that make the coordinator of a write retry it.
var (
	ErrNotOwner     = errors.New("peercache: member does not own the key in its routing table")
	ErrWriteExpired = errors.New("peercache: write arrived after its deadline")
	ErrViewMismatch = errors.New("peercache: routing table differs from the sender's or another owner's")
)

// A PartialWriteError reports that a write was applied, but was not
// acknowledged by some owners that may still be alive.
type PartialWriteError struct {
	Missing []ring.Member // owners and holders that did not acknowledge the write
	Err     error         // reason why the wait for acknowledgements ended
}

// Error returns a message that lists the missing members.
func (e *PartialWriteError) Error() string {
	names := make([]string, len(e.Missing))
	for i, m := range e.Missing {
		names[i] = m.String()
	}
	return fmt.Sprintf("%v: not acknowledged by %s: %v", ErrPartialWrite, strings.Join(names, ", "), e.Err)
}

// Unwrap returns ErrPartialWrite and e.Err.
func (e *PartialWriteError) Unwrap() []error { return []error{ErrPartialWrite, e.Err} }

// ErrUnsendable is the cause of a LoadError if a peer has loaded a value for the primary,
// but the value does not fit into a request.
var ErrUnsendable = fmt.Errorf("%w: cannot send loaded value", ErrTooLarge)

// A LoadError reports that a loader returned an error or failed in another way,
// such as by timing out.
type LoadError struct {
	Member string // name of the member that ran the loader
	Err    error
	// Retryable is set if the loader's query has failed, and another process may try the
	// query at once. It is not set after LoadTimeout or during a backoff.
	Retryable bool
}

// Error returns a message with the member's name and the loader's error.
func (e *LoadError) Error() string {
	hint := ""
	if errors.Is(e.Err, context.DeadlineExceeded) && !errors.Is(e.Err, ErrLoadQueued) {
		hint = " (Options.LoadTimeout)"
	}
	return ErrorText(fmt.Sprintf("load failed on %s: %v%s", e.Member, e.Err, hint))
}

// Unwrap returns ErrLoad and e.Err.
func (e *LoadError) Unwrap() []error { return []error{ErrLoad, e.Err} }

// A RemoteError is an error received from a peer. It preserves the original
// text and, if there was one, the sentinel error that callers can test for.
type RemoteError struct {
	Is   error // sentinel error, or nil if there is none
	Text string
}

// Error implements error.
func (e *RemoteError) Error() string { return e.Text }

// Unwrap returns the sentinel error, if any.
func (e *RemoteError) Unwrap() error { return e.Is }

// A SentinelError is a loader error that matched an element of Options.Errors
// on the member that ran the loader. The calling Cache replaces it with the
// corresponding element of its own Options.Errors.
type SentinelError struct {
	Index int    // index in the loading member's Options.Errors
	Name  string // text of the matched sentinel error
	Text  string // text of the error that the loader returned
	Local error  // wrapped LocalError; set only in the process that ran the loader
	// Answer is set if a caller's own loader has returned the error. Such an error is the
	// source's answer, like ErrNotFound, and not a failure that a fallback may hide.
	Answer bool
}

// IsListed reports whether err wraps a SentinelError.
func IsListed(err error) bool {
	_, listed := errors.AsType[*SentinelError](err)
	return listed
}

// IsAnswer reports whether err wraps a SentinelError whose Answer field is set.
func IsAnswer(err error) bool {
	listed, ok := errors.AsType[*SentinelError](err)
	return ok && listed.Answer
}

// Error implements error.
func (e *SentinelError) Error() string { return e.Text }

// A TextError wraps an error so that it is marshaled as its text, for example
// in JSON.
type TextError struct{ Err error }

// AsTextError wraps err in a TextError. It returns nil if err is nil.
func AsTextError(err error) error {
	if err == nil {
		return nil
	}
	return &TextError{err}
}

// Error implements error.
func (e *TextError) Error() string { return e.Err.Error() }

// Unwrap returns the wrapped error.
func (e *TextError) Unwrap() error { return e.Err }

// MarshalText implements [encoding.TextMarshaler].
func (e *TextError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// UnmarshalText sets e.Err to a new error with the given text.
func (e *TextError) UnmarshalText(text []byte) error {
	e.Err = errors.New(string(text))
	return nil
}

// UnmarshalTextErrors decodes JSON into v, whose error fields were marshaled as
// TextErrors. errs must point to those fields. A field that is absent from the
// JSON is set to nil.
func UnmarshalTextErrors(data []byte, v any, errs ...*error) error {
	for _, err := range errs {
		*err = new(TextError) // concrete type for the JSON decoder to fill in
	}
	decodeErr := json.Unmarshal(data, v)
	for _, err := range errs {
		//nolint:errorlint // matches only the placeholder that was stored above
		if textErr, ok := (*err).(*TextError); ok && textErr.Err == nil {
			*err = nil
		}
	}
	return decodeErr
}

// NormalizeLoadError reduces a loader's error to the information that survives
// transmission to a peer. Local and remote callers thus get the same error.
// This keeps a program that is developed on a single node from depending on
// error details that would be lost in a cluster.
//
// As an exception, errors.As still finds a task.PanicError or a [LocalError] in
// the process that ran the loader. Package groupcache relies on finding a
// LocalError.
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

// AsLocalError returns the first [LocalError] in err's tree, or nil if there is
// none.
func AsLocalError(err error) error {
	if localErr, ok := errors.AsType[LocalError](err); ok {
		return localErr
	}
	return nil
}

// A ResponseError is an error that a peer returned in a reply, as opposed to a
// failure to reach the peer.
type ResponseError struct{ Err error }

// Error implements error.
func (e *ResponseError) Error() string { return e.Err.Error() }

// Unwrap returns the error that the peer sent.
func (e *ResponseError) Unwrap() error { return e.Err }

// DefinitiveError returns the error that a peer replied with, provided that a
// retry on another member would fail in the same way. It returns nil if err is
// not a ResponseError or if the peer was only temporarily unavailable.
func DefinitiveError(err error) error {
	response, ok := errors.AsType[*ResponseError](err)
	if !ok || errors.Is(err, ErrUnavailable) {
		return nil
	}
	return response.Err
}

// ErrorFromReply converts an unsuccessful reply to an error. The result is a
// ResponseError for a well-formed ReplyError, and wraps ErrUnavailable for any
// other reply.
func ErrorFromReply(code uint8, body []byte) error {
	if code != ReplyError {
		return fmt.Errorf("%w: unexpected reply from peer: %s", ErrUnavailable, ReplyText(code))
	}
	r := wire.NewReader(body)
	err := ReadError(&r)
	if decodeErr := r.End(); decodeErr != nil || err == nil {
		return fmt.Errorf("%w: malformed error reply from peer", ErrUnavailable)
	}
	return &ResponseError{err}
}

// ErrLoadQueued is wrapped by the error of a load that timed out before it
// could start.
var ErrLoadQueued = errors.New("load was still queued because MaxLoads was reached")

// IsSourceFailure reports whether err shows that the loader or its data source
// is failing. It returns false for a load that was canceled, was dropped from
// the queue, or was part of a cycle.
func IsSourceFailure(err error) bool {
	return errors.Is(err, ErrLoad) && !errors.Is(err, context.Canceled) &&
		!errors.Is(err, ErrLoadQueued) && !errors.Is(err, ErrLoadCycle)
}
