//go:build !unix

package main

import (
	"os"
	"time"
)

// stopSignal is nil because this platform has no signal that suspends a
// process.
var stopSignal os.Signal

// processTime reports that CPU time is unavailable on this platform.
func processTime() (used time.Duration, known bool) { return 0, false }
