package near

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
)

// ageUnit is the resolution of entry ages. At this resolution, ages of up to a
// year fit in an int32.
const ageUnit = 16 * time.Millisecond

func toAgeUnits(timestamp uint64) uint32 {
	return uint32(timestamp >> version.CounterBits / uint64(ageUnit/time.Millisecond))
}

// Age returns the age of the entry's value. The now argument is the current
// hybrid logical clock timestamp.
func (e *Entry) Age(now uint64) time.Duration {
	return time.Duration(max(int32(toAgeUnits(now)-e.created), 0)) * ageUnit
}

// CopyExpiry returns the expiry time for the near cache's copy of an entry. If
// the entry has an idle timeout, the copy expires after an eighth of that
// timeout, so that reads keep reaching the owner and renewing the entry.
func (n *Index) CopyExpiry(expires, idle, now time.Duration) time.Duration {
	if idle == 0 {
		return expires
	}
	return min(expires, now+idle/8)
}
