package protocol

// A LocalMark is what the method of an LocalError takes, so that no other package has one.
type LocalMarker struct{}

// An LocalError is found by errors.As in what callers get in the process of its loader.
type LocalError interface {
	error
	Local(LocalMarker)
}
