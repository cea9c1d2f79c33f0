//go:build !linux

package clock

import "time"

// timeSuspended always returns 0 on this platform. Entries therefore outlive
// their TTL by the time that the machine was suspended.
func timeSuspended() time.Duration { return 0 }
