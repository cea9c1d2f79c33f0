//go:build !unix

package main

import (
	"errors"
	"os"
	"time"
)

// stopSignal and continueSignal are nil because this platform has no signals
// that suspend and resume a process.
var stopSignal, continueSignal os.Signal

// processTime reports that CPU time is unavailable on this platform.
func processTime() (used time.Duration, known bool) { return 0, false }

// canShareMemory reports whether mapShared works on this platform.
const canShareMemory = false

func mapShared(string, int) ([]byte, error) { return nil, errors.ErrUnsupported }
func unmapShared([]byte) error              { return errors.ErrUnsupported }
