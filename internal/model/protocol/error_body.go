package protocol

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Error kinds on the wire. An error that matches no specific kind is sent as
// wireOther, which preserves only its text.
const (
	wireNoError uint8 = iota
	wireOther
	wireLoad         // *LoadError wrapping an arbitrary error, sent as text
	wireLoadDeadline // *LoadError wrapping context.DeadlineExceeded
	wireLoadCanceled // *LoadError wrapping context.Canceled
	wireLoadSentinel // *LoadError wrapping an error listed in Options.Errors
	wireUnavailable
	wireTooLarge
	wireConflict
	wireClosed
	wireClockSkew // ErrClockSkew
	wireLoadCycle // *LoadError wrapping ErrLoadCycle
	wireFull
	wireNotFound
	wireLoadQueued // *LoadError wrapping ErrLoadQueued and DeadlineExceeded
	wireDeadline   // the request's deadline has passed
	wirePartial    // *PartialWriteError
	wireOverflow
	wireLoadUnsendable // *LoadError wrapping ErrUnsendable
)

// MaxErrorText is the maximum length in bytes of an error text on the wire.
const MaxErrorText = 4 << 10

// AppendError appends the wire encoding of err, which consists of its kind and
// its text. err may be nil.
func AppendError(b []byte, err error) []byte {
	if err == nil { // Return before the targets of errors.As are allocated.
		return wire.AppendByte(b, wireNoError)
	}
	var load *LoadError
	var sentinel *SentinelError
	var partial *PartialWriteError
	kind := wireOther
	member := ""
	switch {
	case errors.As(err, &load):
		member = load.Member
		kind = wireLoad
		switch {
		case errors.As(load.Err, &sentinel):
			kind = wireLoadSentinel
		case errors.Is(load.Err, ErrUnsendable):
			kind = wireLoadUnsendable
		case errors.Is(load.Err, ErrLoadCycle):
			kind = wireLoadCycle
		case errors.Is(load.Err, ErrLoadQueued) && errors.Is(load.Err, context.DeadlineExceeded):
			kind = wireLoadQueued
		case errors.Is(load.Err, context.DeadlineExceeded):
			kind = wireLoadDeadline
		case errors.Is(load.Err, context.Canceled):
			kind = wireLoadCanceled
		}
		err = load.Err
	case errors.As(err, &partial):
		return appendPartialWrite(wire.AppendByte(b, wirePartial), partial)
	case errors.Is(err, ErrOverflow):
		return wire.AppendByte(b, wireOverflow)
	case errors.Is(err, ErrTooLarge):
		kind = wireTooLarge
	case errors.Is(err, ErrConflict):
		kind = wireConflict
	case errors.Is(err, ErrFull):
		kind = wireFull
	case errors.Is(err, ErrNotFound):
		kind = wireNotFound
	case errors.Is(err, ErrClockSkew):
		kind = wireClockSkew
	case errors.Is(err, ErrUnavailable):
		kind = wireUnavailable
	case errors.Is(err, ErrClosed):
		kind = wireClosed
	case errors.Is(err, context.DeadlineExceeded):
		kind = wireDeadline
	}
	b = wire.AppendByte(b, kind)
	b = wire.AppendString(b, TruncateText(member))
	b = wire.AppendString(b, TruncateText(err.Error()))
	if kind == wireLoad || kind == wireLoadDeadline {
		b = wire.AppendBool(b, load.Retryable)
	}
	if sentinel != nil && kind == wireLoadSentinel {
		b = wire.AppendUvarint(b, uint64(sentinel.Index))
		b = wire.AppendString(b, TruncateText(sentinel.Name))
		b = wire.AppendBool(b, sentinel.Answer)
	}
	return b
}

// TruncateText truncates s to at most MaxErrorText bytes.
func TruncateText(s string) string { return s[:min(len(s), MaxErrorText)] }

// ReadError decodes an error encoded by AppendError. The result wraps the same
// sentinel error as the original, except that ErrClosed becomes ErrUnavailable.
func ReadError(r *wire.Reader) error {
	kind := r.Byte()
	switch kind {
	case wireNoError:
		return nil
	case wirePartial:
		return readPartialWrite(r)
	case wireOverflow:
		return ErrOverflow
	}
	member := r.String(MaxErrorText)
	text := r.String(MaxErrorText)
	switch kind {
	case wireLoad:
		return &LoadError{Member: member, Err: &RemoteError{nil, text}, Retryable: r.Bool()}
	case wireLoadDeadline:
		return &LoadError{Member: member, Err: &RemoteError{context.DeadlineExceeded, text}, Retryable: r.Bool()}
	case wireLoadQueued:
		cause := errors.Join(ErrLoadQueued, context.DeadlineExceeded)
		return &LoadError{Member: member, Err: &RemoteError{cause, text}}
	case wireLoadUnsendable:
		return &LoadError{Member: member, Err: &RemoteError{ErrUnsendable, text}}
	case wireLoadCycle:
		return &LoadError{Member: member, Err: &RemoteError{ErrLoadCycle, text}}
	case wireLoadCanceled:
		return &LoadError{Member: member, Err: &RemoteError{context.Canceled, text}}
	case wireLoadSentinel:
		index := r.Uvarint()
		return &LoadError{Member: member, Err: &SentinelError{
			Index:  int(min(index, 1<<20)),
			Name:   r.String(MaxErrorText),
			Text:   text,
			Answer: r.Bool(),
		}}
	case wireUnavailable:
		return &RemoteError{ErrUnavailable, text}
	case wireDeadline:
		return &RemoteError{context.DeadlineExceeded, text}
	case wireTooLarge:
		return &RemoteError{ErrTooLarge, text}
	case wireConflict:
		return &RemoteError{ErrConflict, text}
	case wireFull:
		return &RemoteError{ErrFull, text}
	case wireNotFound:
		return &RemoteError{ErrNotFound, text}
	case wireClockSkew:
		return &RemoteError{ErrClockSkew, text}
	case wireClosed:
		return &RemoteError{ErrUnavailable, text} // the peer is closed, not this node
	default:
		return &RemoteError{nil, text}
	}
}

func appendPartialWrite(b []byte, e *PartialWriteError) []byte {
	b = wire.AppendUvarint(b, uint64(len(e.Missing)))
	for _, m := range e.Missing {
		b = wire.AppendUint64(b, m.Incarnation)
		b = wire.AppendString(b, m.Name)
		b = wire.AppendString(b, m.Addr)
	}
	return wire.AppendString(b, TruncateText(e.Err.Error()))
}

func readPartialWrite(r *wire.Reader) *PartialWriteError {
	e := &PartialWriteError{Missing: make([]ring.Member, r.Count(maxMembers, 10))}
	for i := range e.Missing {
		e.Missing[i] = ring.Member{
			Incarnation: r.Uint64(),
			Name:        r.String(MaxNameBytes),
			Addr:        r.String(MaxAddrBytes),
		}
	}
	e.Err = &RemoteError{nil, r.String(MaxErrorText)}
	return e
}
