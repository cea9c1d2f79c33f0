//go:build !linux

package clock

import "time"

// timeSuspended is not known here: a suspended laptop's entries live longer
// by the time that it slept.
func timeSuspended() time.Duration { return 0 }
