package protocol

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Kinds of errors on the wire. What is not among them travels as its text.
const (
	wireNoError uint8 = iota
	wireOther
	wireLoad         // *LoadError around a text
	wireLoadDeadline // *LoadError around context.DeadlineExceeded
	wireLoadCanceled // *LoadError around context.Canceled
	wireLoadSentinel // *LoadError around one of Options.Errors
	wireUnavailable
	wireTooLarge
	wireConflict
	wireClosed
	wireClockSkew // ErrClock
	wireLoadCycle // *LoadError around ErrLoadCycle
	wireFull
	wireNotFound
	wireLoadQueued // *LoadError around ErrLoadQueued and context.DeadlineExceeded
	wireDeadline   // the deadline of the request has passed
)

const MaxErrorText = 4 << 10

// AppendError appends an error as others read it: its kind and its text.
func AppendError(b []byte, err error) []byte {
	var load *LoadError
	var sentinel *SentinelError
	kind, member := wireOther, ""
	switch {
	case err == nil:
		return wire.AppendByte(b, wireNoError)
	case errors.As(err, &load):
		member = load.Member
		switch kind = wireLoad; {
		case errors.As(load.Err, &sentinel):
			kind = wireLoadSentinel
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
	if sentinel != nil && kind == wireLoadSentinel {
		b = wire.AppendUvarint(b, uint64(sentinel.Index))
		b = wire.AppendString(b, TruncateText(sentinel.Name))
	}
	return b
}

// Clip cuts a text to what an error may have of it.
func TruncateText(s string) string { return s[:min(len(s), MaxErrorText)] }

// ReadError reads an error. It is of the same kind as the one that was appended.
func ReadError(r *wire.Reader) error {
	kind := r.Byte()
	if kind == wireNoError {
		return nil
	}
	member, text := r.String(MaxErrorText), r.String(MaxErrorText)
	switch kind {
	case wireLoad:
		return &LoadError{Member: member, Err: &RemoteError{nil, text}}
	case wireLoadDeadline:
		return &LoadError{Member: member, Err: &RemoteError{context.DeadlineExceeded, text}}
	case wireLoadQueued:
		return &LoadError{Member: member, Err: &RemoteError{errors.Join(ErrLoadQueued, context.DeadlineExceeded), text}}
	case wireLoadCycle:
		return &LoadError{Member: member, Err: &RemoteError{ErrLoadCycle, text}}
	case wireLoadCanceled:
		return &LoadError{Member: member, Err: &RemoteError{context.Canceled, text}}
	case wireLoadSentinel:
		index := r.Uvarint()
		return &LoadError{Member: member, Err: &SentinelError{Index: int(min(index, 1<<20)), Name: r.String(MaxErrorText), Text: text}}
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
		return &RemoteError{ErrUnavailable, text} // that member is closed, not this node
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
	e := &PartialWriteError{Missing: make([]ring.Member, r.Count(2*MaxReplicationFactor, 10))}
	for i := range e.Missing {
		e.Missing[i] = ring.Member{Incarnation: r.Uint64(), Name: r.String(MaxNameBytes), Addr: r.String(MaxAddrBytes)}
	}
	e.Err = &RemoteError{nil, r.String(MaxErrorText)}
	return e
}
