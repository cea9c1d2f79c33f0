//go:build !unix

package clock

import "time"

func processCPUTime() time.Duration { return 0 }
