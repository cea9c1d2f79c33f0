package peercache

import (
	"errors"
	"fmt"
	"strings"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// Errors that callers branch on. All of them are matched with [errors.Is];
// what a call returns usually wraps one of them with the detail.
var (
	// ErrNotFound says that a key has no value. A loader returns it, wrapped or
	// not, to say so.
	ErrNotFound = protocol.ErrNotFound

	// ErrConflict says that a conditional write's condition was not met.
	// Nothing was changed.
	ErrConflict = protocol.ErrConflict

	// ErrExists says that a node has a cache of that name already, which [Existing] returns.
	ErrExists = protocol.ErrExists

	// ErrClosed is returned by every call on a node that was shut down or closed, on
	// its caches, and on a cache that was closed.
	ErrClosed = protocol.ErrClosed

	// ErrTooLarge says that a key or value is larger than may be kept, here or on
	// another member. Nothing was changed, and to try again is of no use.
	ErrTooLarge = protocol.ErrTooLarge

	// ErrFull says that a [Linearizable] cache has no room for a value, and none that can be loaded again.
	// Nothing was changed.
	ErrFull = protocol.ErrFull

	// ErrUnavailable is returned when no member that could answer was reached
	// within the caller's context, or within some seconds: by then members that
	// died are known to be dead. The text says which were tried. A write that
	// fails so may have been applied, or be applied soon, unless the text says
	// that no owner took it.
	ErrUnavailable = protocol.ErrUnavailable

	// ErrPartialWrite is matched by [*PartialWriteError].
	ErrPartialWrite = protocol.ErrPartialWrite

	// ErrLoad is matched by [*LoadError].
	ErrLoad = protocol.ErrLoad

	// ErrLoadCycle is returned to a loader that asks for a key which it is called
	// for, or for one whose loader waits for it, here or on another member. It
	// would wait for itself. The text names the cache and the key. It keeps its
	// identity when the loader returns it, across members as well.
	ErrLoadCycle = protocol.ErrLoadCycle
)

// A PartialWriteError says that a write was applied and can be read, but that
// some owners which may be living have not confirmed it in time. They are told
// further in the background. No other member holds the write in their place: until they have it,
// or others own the key, it may have one copy only, and they may answer with the older value.
type PartialWriteError struct {
	Missing []Member // the owners that did not confirm
	Err     error    // why the wait for them ended
}

// Error names the members that are missing.
func (e *PartialWriteError) Error() string {
	names := make([]string, len(e.Missing))
	for i, m := range e.Missing {
		names[i] = m.String()
	}
	return protocol.ErrorText(fmt.Sprintf("partial write: not confirmed by %s: %v", strings.Join(names, ", "), e.Err))
}

// MarshalText returns the text of Error, for JSON.
func (e *PartialWriteError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns ErrPartialWrite and Err.
func (e *PartialWriteError) Unwrap() []error { return []error{ErrPartialWrite, e.Err} }

// A LoadError is what a loader returned, on whichever member it ran. Err has the
// text of it, and of its identity what all members can tell: [errors.Is] finds
// [context.DeadlineExceeded], [context.Canceled], [ErrLoadCycle] and the errors in
// [Options].Errors. It finds nothing else, and [errors.As] no type of the loader's,
// also where the caller and the loader are in one process: what a program makes
// of an error does not depend on which member owns the key.
type LoadError struct {
	Member string // the name of the member that ran the loader
	Err    error  // what the loader returned, as far as all members can tell it
}

// Error returns the member and what its loader returned.
func (e *LoadError) Error() string { return (*protocol.LoadError)(e).Error() }

// MarshalText returns the text of Error, for JSON.
func (e *LoadError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns ErrLoad and Err.
func (e *LoadError) Unwrap() []error { return []error{ErrLoad, e.Err} }

// publicError returns an error with the types that callers know.
func publicError(err error) error {
	var load *protocol.LoadError
	var partial *protocol.PartialWriteError
	switch {
	case errors.As(err, &load):
		return &LoadError{Member: load.Member, Err: load.Err}
	case errors.As(err, &partial):
		return &PartialWriteError{Missing: newMembers(partial.Missing), Err: partial.Err}
	default:
		return err
	}
}

// A PanicError is what a panic in a function of the program's own became, or a call
// of runtime.Goexit in one that the node called in a goroutine of its own: in a
// loader, a Codec, a TTLFor, a Clone or an Update's function, in Config.Discover and
// Config.DialContext. Value, an any, is what panic was called with, or an error that
// names runtime.Goexit; Stack, a []byte, is that of the goroutine, as
// [runtime/debug.Stack] gives it. The node logs one of a loader, with its stack, each
// time, and one of DialContext or Discover when it is new. [errors.As] finds a
// *PanicError in errors of the process in which it happened; other members get its
// text.
type PanicError = task.PanicError

// A KeysError says which keys of a call for several failed. The others did
// not.
type KeysError struct {
	Errs map[string]error // by key
}

// Error tells how many keys failed and why the first of them did.
func (e *KeysError) Error() string {
	var first string
	for key := range e.Errs {
		if first == "" || key < first {
			first = key
		}
	}
	key, why := fmt.Sprintf("%q: ", codec.ClipKey(first)), fmt.Sprint(e.Errs[first])
	if strings.Contains(why, key) {
		key = "" // it is named already
	}
	return protocol.ErrorText(fmt.Sprintf("%d of the keys failed: %s%s", len(e.Errs), key, why))
}

// MarshalText returns the text of Error, for JSON.
func (e *KeysError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns the errors of all keys.
func (e *KeysError) Unwrap() []error {
	errs := make([]error, 0, len(e.Errs))
	for _, err := range e.Errs {
		errs = append(errs, err)
	}
	return errs
}

// keysError returns a *KeysError, or nil when there is nothing to tell.
func keysError(errs map[string]error) error {
	if len(errs) == 0 {
		return nil
	}
	return &KeysError{Errs: errs}
}

// A ConfigError lists everything that is wrong with a [Config] or with
// [Options], so that you can fix all of it in one go.
type ConfigError struct {
	what string // "Config" if empty

	// Faults has a line for each fault. Each begins with the field's name.
	Faults []string
}

// Error returns all faults in one line.
func (e *ConfigError) Error() string {
	what := e.what
	if what == "" {
		what = "Config"
	}
	return "peercache: bad " + what + ": " + strings.Join(e.Faults, "; ")
}

// MarshalText returns the text of Error, for JSON.
func (e *ConfigError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }
