package mux

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

var (
	// ErrNotSent matches the error of a call whose request was definitely not
	// written to the socket, so the peer cannot have acted on it.
	ErrNotSent = errors.New("peercache: request not sent")
	// ErrClosed indicates that the connection was closed locally.
	ErrClosed = errors.New("peercache: connection closed")
	// ErrGoingAway indicates that the peer accepts no more requests on this
	// connection.
	ErrGoingAway = errors.New("peercache: peer is going away")
	// ErrTooLarge indicates that a body exceeds Options.MaxBody.
	ErrTooLarge = errors.New("peercache: body too large")
	// ErrFull is returned by Conn.Try when the write queue is full.
	ErrFull = errors.New("peercache: write queue is full")
	// ErrProtocol indicates that the peer violated the protocol.
	ErrProtocol = errors.New("peercache: protocol violation")
	// ErrSlow indicates that the peer is not reading the replies to its
	// requests.
	ErrSlow = errors.New("peercache: peer is not reading its replies")
	// ErrSilent indicates that the peer sent no data, not even a keepalive
	// response, within Options.SilenceTimeout.
	ErrSilent = errors.New("peercache: keepalive timed out")
	// ErrStalled indicates that the peer stopped sending in the middle of a
	// frame or body.
	ErrStalled = errors.New("peercache: peer stalled while sending a message")

	errTooManyCalls    = errors.New("peercache: too many calls in flight")
	errReplyCapacity   = errors.New("peercache: too many large replies in flight")
	errDuplicateCallID = fmt.Errorf("%w: duplicate call ID", ErrProtocol)
	errBadChunk        = fmt.Errorf("%w: chunk does not match the declared body size", ErrProtocol)
	errUnexpectedKind  = fmt.Errorf("%w: unexpected frame kind", ErrProtocol)
)

// CallError is the error of a call that received no reply, for example because
// the connection failed, the context was done or the body was too large. It
// wraps Err and, if Sent is false, [ErrNotSent].
type CallError struct {
	Sent bool // whether any part of the request may have been written
	// Unanswered is how long a call that has ended with its context had been waiting for the
	// peer's first response. It is 0 if the request was not sent, or a progress reply had arrived.
	Unanswered time.Duration
	Err        error
}

func (e *CallError) Error() string {
	if e.Sent {
		return fmt.Sprintf("peercache: call failed: %v", e.Err)
	}
	return fmt.Sprintf("%v: %v", ErrNotSent, e.Err)
}

// Unwrap returns e.Err and, if the request was not sent, [ErrNotSent].
func (e *CallError) Unwrap() []error {
	if e.Sent {
		return []error{e.Err}
	}
	return []error{e.Err, ErrNotSent}
}

// RemoteError reports that the peer rejected a request or failed to serve it.
type RemoteError struct {
	Code wire.ErrorCode
	Text string
}

func (e *RemoteError) Error() string {
	if e.Text == "" {
		return fmt.Sprintf("peercache: remote error: %v", e.Code)
	}
	return fmt.Sprintf("peercache: remote error: %v: %s", e.Code, e.Text)
}

// Is makes an error with wire.CodeDeadline match context.DeadlineExceeded, and
// an error with wire.CodeCanceled match context.Canceled.
func (e *RemoteError) Is(target error) bool {
	return (e.Code == wire.CodeDeadline && target == context.DeadlineExceeded) ||
		(e.Code == wire.CodeCanceled && target == context.Canceled)
}

// Refused reports whether the peer rejected the request without processing it.
// Such a request had no effect and is safe to retry.
func (e *RemoteError) Refused() bool {
	return e.Code == wire.CodeBusy || e.Code == wire.CodeClosing || e.Code == wire.CodeUnsupported
}

// maxErrorText is the maximum length, in bytes, of the text in an error frame.
const maxErrorText = 1 << 10

// truncateText truncates s to maxErrorText bytes.
func truncateText(s string) string { return s[:min(len(s), maxErrorText)] }
