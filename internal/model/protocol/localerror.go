package protocol

// LocalMarker is the parameter type of LocalError's marker method. Because the
// type is internal, errors defined outside this module cannot implement
// LocalError.
type LocalMarker struct{}

// A LocalError is a loader error that callers can still find with errors.As,
// provided that they are in the process that ran the loader. See
// NormalizeLoadError.
type LocalError interface {
	error
	Local(LocalMarker)
}
