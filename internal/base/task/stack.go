package task

// GrowStack grows the stack of a goroutine to 16 KiB in one step, which is
// about as much as a handler needs. Otherwise the runtime would double the
// stack three times, copying more frames each time, which costs a fifth of the
// CPU time of a small write.
func GrowStack() { reserveFrame(false) }

// reserveFrame has a large frame, but writes to it only if use is true. Writing
// would cost time, and page faults on a new stack.
//
//go:noinline
func reserveFrame(use bool) {
	if use {
		var frame [10 << 10]byte
		keep(frame[:])
	}
}

//go:noinline
func keep([]byte) {}
