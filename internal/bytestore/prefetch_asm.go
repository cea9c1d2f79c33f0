//go:build amd64 || arm64

package bytestore

import (
	"runtime"

	"golang.org/x/sys/cpu"
)

// prefetch has the processor bring a cache line, and does not wait for it. Any address will do: nothing is read, and
// nothing faults.
func prefetch(address uintptr)

// prefetchToWrite is prefetch for a line that is about to be written: it also takes the line from other cores.
func prefetchToWrite(address uintptr) {
	if runtime.GOARCH != "amd64" || cpu.X86.HasSSE42 { // some older ones lack the instruction
		prefetchW(address)
	}
}

func prefetchW(address uintptr)
