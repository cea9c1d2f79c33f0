//go:build amd64 || arm64

package prefetch

import (
	"runtime"

	"golang.org/x/sys/cpu"
)

// ToRead asks for the line of an address.
func ToRead(address uintptr)

// After asks for the three lines of 64 bytes after that of an address.
func After(address uintptr)

// ToWrite asks for the line of an address, and takes it from other cores.
func ToWrite(address uintptr) {
	// Package cpu does not tell of PREFETCHW. Processors with SSE 4.2 have it or ignore it; some older ones fault.
	if runtime.GOARCH != "amd64" || cpu.X86.HasSSE42 {
		toWrite(address)
	}
}

func toWrite(address uintptr)
