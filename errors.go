package peercache

import (
	"errors"
	"fmt"
	"strings"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// Errors returned by nodes and caches. They are usually wrapped with details,
// so test for them with [errors.Is]. This package adds no key or tag to an error,
// but the error of a loader or marshal method may contain keys.
var (
	// ErrNotFound is returned when a key has no value. A loader returns it, or
	// an error that wraps it, to report that the key does not exist.
	ErrNotFound = protocol.ErrNotFound

	// ErrConflict is returned when the condition of a conditional write is not
	// met. The write had no effect.
	ErrConflict = protocol.ErrConflict

	// ErrExists is returned by [New] when the node already has a cache with
	// that name. Use [LookupCache] to get the existing cache.
	ErrExists = protocol.ErrExists

	// ErrClosed is returned by calls on a closed cache, and by calls on a node
	// or its caches after Shutdown or Close.
	ErrClosed = protocol.ErrClosed

	// ErrTooLarge is returned when a key or value exceeds the size limit of
	// this node or another member. Values of [Linearizable] caches are also limited
	// to 64 KiB. The call had no effect, and retrying does not help.
	ErrTooLarge = protocol.ErrTooLarge

	// ErrFull is returned when a [Linearizable] cache has no space for a value;
	// see [Options].MaxBytes. The write had no effect.
	ErrFull = protocol.ErrFull

	// ErrUnavailable is returned when no member that could serve the request
	// was reached before the context ended, or within the few seconds that
	// failure detection takes. The message lists the members that were tried. It is
	// also returned for writes and misses while the node reaches fewer than
	// [Config].MinClusterSize members.
	//
	// A write that fails with ErrUnavailable may have taken effect or may still
	// do so, unless the message states that no owner accepted it.
	ErrUnavailable = protocol.ErrUnavailable

	// ErrPartialWrite is wrapped by every [*PartialWriteError].
	ErrPartialWrite = protocol.ErrPartialWrite

	// ErrLoad is wrapped by every [*LoadError].
	ErrLoad = protocol.ErrLoad

	// ErrLoadCycle is returned when a loader makes a read that would deadlock.
	// That happens if the load of a key depends on that same key, directly or
	// through other loaders. Cycles are detected across members. The message names
	// the cache. If the loader returns the error, [errors.Is] matches it on every
	// node.
	ErrLoadCycle = protocol.ErrLoadCycle
)

// A PartialWriteError reports that a write was applied and is readable, but was
// not acknowledged in time by some owners that may still be alive. Replication
// to these owners continues in the background.
//
// No other member stores the write on behalf of the missing owners. Until they
// receive the write or are replaced as owners, the write may exist on only one
// member, and the missing owners may return the older value.
//
// A missing member may also be one that has a near copy of the key and has not
// confirmed its invalidation. That member may return the older value until its
// near-copy lease runs out, at most 525 ms after the write was applied.
type PartialWriteError struct {
	Missing []Member // members that did not acknowledge the write
	Err     error    // error that ended the wait for acknowledgements
}

// Error returns a message that names the missing members.
func (e *PartialWriteError) Error() string {
	names := make([]string, len(e.Missing))
	for i, m := range e.Missing {
		names[i] = m.String()
	}
	return protocol.ErrorText(
		fmt.Sprintf("partial write: not acknowledged by %s: %v", strings.Join(names, ", "), e.Err))
}

// MarshalText returns the error message, so that e is encoded as a JSON string.
func (e *PartialWriteError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns [ErrPartialWrite] and e.Err.
func (e *PartialWriteError) Unwrap() []error { return []error{ErrPartialWrite, e.Err} }

// A LoadError reports that a loader failed, on this node or on another member.
//
// Only the message of the loader's error is preserved, except that [errors.Is]
// matches [context.DeadlineExceeded], [context.Canceled], [ErrLoadCycle] and
// the errors in [Options].Errors. [errors.As] does not find the loader's own
// error types. These rules also apply when the loader ran in the caller's
// process, so error handling does not depend on which member owns the key.
//
// [Cache.GetOrLoad] does not wrap the error of the caller's own function.
type LoadError struct {
	Member string // name of the member that ran the loader
	Err    error  // the loader's error, reduced to the form that is sent between members
}

// Error returns the member's name and the loader's error message.
func (e *LoadError) Error() string {
	return (&protocol.LoadError{Member: e.Member, Err: e.Err}).Error()
}

// MarshalText returns the error message, so that e is encoded as a JSON string.
func (e *LoadError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns [ErrLoad] and e.Err.
func (e *LoadError) Unwrap() []error { return []error{ErrLoad, e.Err} }

// publicError converts the internal load and partial write errors to their
// exported types. It returns other errors unchanged.
func publicError(err error) error {
	if load, ok := errors.AsType[*protocol.LoadError](err); ok {
		return &LoadError{Member: load.Member, Err: load.Err}
	}
	if partial, ok := errors.AsType[*protocol.PartialWriteError](err); ok {
		return &PartialWriteError{Missing: newMembers(partial.Missing), Err: partial.Err}
	}
	return err
}

// A PanicError reports a panic in a user-supplied function: a loader, a
// [Codec], Options.LoadTTL, Options.TagsFor, Options.Clone, the function passed
// to Update, Config.Discover or Config.DialContext. It also reports a call of
// [runtime.Goexit] on a goroutine that the node started.
//
// [errors.As] finds a *PanicError only in the process that panicked; other
// members receive just the message. The node logs every panic of a loader with
// its stack trace. It logs a panic of DialContext or Discover unless it repeats
// the previous panic.
type PanicError struct {
	Value any    // argument of panic, or an error that mentions runtime.Goexit
	Stack []byte // the goroutine's stack trace, in the format of [runtime/debug.Stack]
}

// Error returns the panic value as text, without the stack trace.
func (e *PanicError) Error() string { return (*task.PanicError)(e).Error() }

// As lets [errors.As] convert e to an error type that has the same fields.
func (e *PanicError) As(target any) bool { return task.ConvertError(e, target) }

// A KeysError reports the keys that failed in a batch call such as
// [Cache.GetMany]. The call succeeded for all other keys.
type KeysError struct {
	Errs map[string]error // error of each failed key
}

// Error returns the number of failed keys and the error of the first key in
// sorted order. It does not name the keys.
func (e *KeysError) Error() string {
	var first string
	for key := range e.Errs {
		if first == "" || key < first {
			first = key
		}
	}
	return protocol.ErrorText(fmt.Sprintf("%d of the keys failed: %v", len(e.Errs), e.Errs[first]))
}

// MarshalText returns the error message, so that e is encoded as a JSON string.
func (e *KeysError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Unwrap returns the errors of all failed keys, in unspecified order.
func (e *KeysError) Unwrap() []error {
	errs := make([]error, 0, len(e.Errs))
	for _, err := range e.Errs {
		errs = append(errs, err)
	}
	return errs
}

// keysError returns a *KeysError for errs, or nil if errs is empty.
func keysError(errs map[string]error) error {
	if len(errs) == 0 {
		return nil
	}
	e := &KeysError{Errs: make(map[string]error, len(errs))}
	for key, err := range errs {
		e.Errs[strings.Clone(key)] = err // The caller may reuse the memory of its keys.
	}
	return e
}

// A ConfigError reports an invalid [Config] or [Options]. It lists all
// problems, so that they can be fixed together.
type ConfigError struct {
	typeName string // name of the invalid struct type, or "" for Config

	// Problems has one message per problem. Each message starts with the name of
	// the field.
	Problems []string
}

// Error returns all problems on one line.
func (e *ConfigError) Error() string {
	typeName := e.typeName
	if typeName == "" {
		typeName = "Config"
	}
	return "peercache: invalid " + typeName + ": " + strings.Join(e.Problems, "; ")
}

// MarshalText returns the error message, so that e is encoded as a JSON string.
func (e *ConfigError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }
