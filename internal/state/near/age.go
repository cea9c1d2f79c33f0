package near

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
)

// ageUnit is what the age of an entry is told to. Ages of up to a year fit.
const ageUnit = 16 * time.Millisecond

func toAgeUnits(timestamp uint64) uint32 {
	return uint32(timestamp >> version.CounterBits / uint64(ageUnit/time.Millisecond))
}

// Age returns how old the value is at a reading of the clock that stamps values.
func (e *Entry) Age(now uint64) time.Duration {
	return time.Duration(max(int32(toAgeUnits(now)-e.created), 0)) * ageUnit
}

// Until returns until when a copy may live: where reads keep a value alive, its owner must hear of them.
func (n *Index) CopyExpiry(expires, idle, now time.Duration) time.Duration {
	if idle == 0 {
		return expires
	}
	return min(expires, now+idle/8)
}
